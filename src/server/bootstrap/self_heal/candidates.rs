//! Chooses the running members that an applicant may ask to join. No I/O.
//!
//! An address in `--initial-cluster` may have passed to another cluster, so a response alone proves
//! nothing.

use kelson_base::config::Config;
use kelson_base::proto::peer::ProbeResponse;

use super::initial_record;
use crate::autopilot::token_digest;
use crate::bootstrap::commands;

/// A member that has data.
#[derive(Clone, Debug, Default)]
pub(super) struct Running {
    pub urls: Vec<String>,
    /// The name of `urls` in `--initial-cluster`. `None` for a contact that a leader announced.
    pub(crate) expected_name: Option<String>,
    pub response: ProbeResponse,
    /// The applicant's peer URLs, if its member list has one of them.
    pub(crate) listed_urls: Option<Vec<String>>,
}

/// The IDs in the data that an applicant still has. Zero if unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FormerIds {
    pub member: u64,
    pub cluster: u64,
    pub history: u64,
}

impl Running {
    /// Returns true if the applicant's data or flags tie it to this member's cluster.
    fn is_plausible(&self, config: &Config, former: FormerIds) -> bool {
        let response = &self.response;
        if former.cluster != 0 {
            return response.cluster_id == former.cluster;
        }
        // The initial cluster ID depends on the token.
        let has_initial_id =
            response.cluster_id == config.cluster_id() || initial_record::has_bootstrapped(config, response);
        // DNS discovery knows no names.
        let has_name = self.expected_name.as_ref() == Some(&response.name) || !config.discovery.srv.is_empty();
        self.listed_urls.is_some()
            || has_initial_id
            || has_name && response.cluster_tokens.contains(&token_digest(config))
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        let (one, other) = (&self.response, &other.response);
        one.cluster_id != other.cluster_id || one.history != 0 && other.history != 0 && one.history != other.history
    }

    fn describe(&self) -> String {
        let ProbeResponse { name, cluster_id, history, .. } = &self.response;
        let history = if *history == 0 { "no history ID".to_owned() } else { format!("history {history:016x}") };
        format!("{} is member {name:?} of cluster {cluster_id:x} with {history}", self.urls.join(","))
    }
}

/// Returns the members of the applicant's own cluster, or the reason to ask none.
pub(super) fn choose<'a>(
    config: &Config,
    former: FormerIds,
    running: &'a [Running],
) -> Result<Vec<&'a Running>, String> {
    if running.is_empty() {
        return Ok(Vec::new());
    }
    let chosen: Vec<&Running> = running.iter().filter(|member| member.is_plausible(config, former)).collect();
    let responses = || running.iter().map(Running::describe).collect::<Vec<_>>().join(", ");
    if chosen.is_empty() {
        return Err(format!(
            "only another cluster responds ({}): check --data-dir, --initial-cluster and --initial-cluster-token. To \
             join that cluster without data, run etcdctl member add there",
            responses()
        ));
    }
    if chosen.iter().any(|one| chosen.iter().any(|other| one.conflicts_with(other))) {
        return Err(format!(
            "the responses conflict ({}): stop the members of the wrong cluster, or correct --initial-cluster",
            responses()
        ));
    }
    if former.history != 0 && chosen.iter().all(|member| member.response.history != former.history) {
        return Err(format!(
            "this member's data belongs to history {:016x}, which no running member confirms ({}). To give up that \
             data, run {}",
            former.history,
            responses(),
            commands::set_aside(config)
        ));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(cluster_id: u64, history: u64) -> Running {
        let cluster_tokens = vec![token_digest(&Config::default())];
        let response = ProbeResponse { name: "a".into(), cluster_id, history, cluster_tokens, ..Default::default() };
        Running { expected_name: Some("a".into()), response, ..Running::default() }
    }

    fn clusters(former: FormerIds, running: &[Running]) -> Result<Vec<u64>, String> {
        Ok(choose(&Config::default(), former, running)?.iter().map(|member| member.response.cluster_id).collect())
    }

    #[test]
    fn another_name_or_token_is_another_cluster_unless_it_lists_the_applicant() {
        let changes: [fn(&mut Running); 3] = [
            |other| other.response.name.push('x'),
            |other| other.response.cluster_tokens = vec![1],
            |other| other.expected_name = None,
        ];
        for change in changes {
            let mut running = [member(1, 1), member(2, 2)];
            change(&mut running[0]);
            assert_eq!(clusters(FormerIds::default(), &running), Ok(vec![2]));
            assert!(clusters(FormerIds::default(), &running[..1]).unwrap_err().contains("another cluster"));
            running[0].listed_urls = Some(Vec::new());
            assert_eq!(clusters(FormerIds::default(), &running[..1]), Ok(vec![1]));
        }
    }

    #[test]
    fn conflicting_responses_stop_the_join() {
        for other in [member(2, 0), member(1, 2)] {
            assert!(clusters(FormerIds::default(), &[member(1, 1), other]).unwrap_err().contains("conflict"));
        }
        assert_eq!(clusters(FormerIds::default(), &[member(1, 1), member(1, 0)]), Ok(vec![1, 1]));
    }

    #[test]
    fn old_data_is_given_up_only_to_its_own_history() {
        let former = FormerIds { member: 9, cluster: 1, history: 5 };
        assert_eq!(clusters(former, &[member(1, 5), member(2, 6)]), Ok(vec![1]));
        for other in [member(1, 6), member(1, 0), member(2, 5)] {
            assert!(clusters(former, &[other]).is_err());
        }
    }
}
