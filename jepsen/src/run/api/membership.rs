//! The script's member changes, which the model does not predict.

use super::{Run, fail};
use crate::api::{Action, Outcome, Response};
use crate::client::{Client, Error};
use crate::run::idle_learner::IdleLearner;

impl Run {
    /// Adds, updates or removes the learner through `node`. Returns false if the cluster allows none.
    pub(super) async fn change_member(
        &mut self,
        node: u32,
        learner: &IdleLearner,
        action: &Action,
    ) -> anyhow::Result<bool> {
        // The autopilot acts on learners.
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| self.nodes >= 3 && !cluster.self_heals()) else {
            return Ok(false);
        };
        // The server was unable to add the learner.
        if self.learner_url.is_none() && !matches!(action, Action::AddMember) {
            return Ok(false);
        }
        let change = async |client: &Client| match action {
            Action::AddMember => learner.add(client).await.map(Some),
            Action::UpdateMember => learner.update(client).await.map(Some),
            _ => learner.remove(client).await.map(|()| None),
        };
        self.learner_url = match self.admin(cluster, node, "member change", change).await {
            Err(error) if error.downcast_ref().is_some_and(Error::is_unsupported) => return Ok(false),
            result => result?,
        };
        Ok(true)
    }

    /// Compares the last member list with the members that the harness runs or has added.
    pub(super) fn check_member_list(&self) -> anyhow::Result<()> {
        // A lone member of another server may have no peer URL.
        if self.nodes == 1 && !self.is_kelson {
            return Ok(());
        }
        let last = self.driver.history.iter().flatten().rev().find_map(|record| match &record.outcome {
            Outcome::Ok(Response::MemberList(list)) => Some((record.node, &list.members)),
            _ => None,
        });
        let Some((cluster, (node, members))) = self.cluster.as_ref().zip(last) else { return Ok(()) };
        let spares: Vec<_> = (self.nodes..cluster.machines()).map(|spare| cluster.peer_url(spare)).collect();
        let mut listed: Vec<_> =
            members.iter().map(|member| member.peer_ur_ls.join(",")).filter(|url| !spares.contains(url)).collect();
        let mut running: Vec<_> = (0..self.nodes).map(|member| cluster.peer_url(member)).collect();
        running.extend(self.learner_url.clone());
        let wrong = |text| Err(fail(&self.windows, "wrong member list", node, text));
        let is_idle = |url| self.learner_url.as_ref() == Some(url);
        if let Some(voter) = members.iter().find(|member| !member.is_learner && member.peer_ur_ls.iter().any(is_idle)) {
            return wrong(format!("members[{}].isLearner: got false, expected true", voter.id));
        }
        listed.sort();
        running.sort();
        if listed == running { Ok(()) } else { wrong(format!("peerURLs: got {listed:?}, expected {running:?}")) }
    }
}
