//! Tests of the decision on `Join` requests.

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer::{JoinRequest, Mount, ProbeResponse};

use super::{cluster, urls};
use crate::autopilot::admission::{Admission, Context, classify, decide};
use crate::autopilot::client::Refusal;
use crate::autopilot::view::{Role, View};

struct Case {
    view: View,
    context: Context,
    request: JoinRequest,
    probe: ProbeResponse,
}

impl Case {
    /// A request by the process with the name and URL of `id`, to three voters and `others`.
    fn new(others: &[Role], id: u64) -> Self {
        Self {
            view: cluster(3, others),
            context: Context { max_learners: 1, cluster_tokens: vec![5], ..Context::default() },
            request: JoinRequest { peer_urls: urls(id), token: 7, cluster_token: 5, ..JoinRequest::default() },
            probe: ProbeResponse { token: 7, name: format!("m{id}"), ..ProbeResponse::default() },
        }
    }

    fn run(&self) -> Result<Admission, Refusal> {
        let claim = classify(&self.view, &self.context, &self.request)?;
        decide(&self.view, &self.context, claim, &self.request, &self.probe)
    }

    #[track_caller]
    fn assert_added(&self, outgoing: Option<u64>, becomes_voter: bool) {
        assert_eq!(self.run(), Ok(Admission::Add { outgoing, becomes_voter }));
    }

    #[track_caller]
    fn assert_refused(&self, text: &str) {
        let refusal = self.run().unwrap_err();
        assert!(refusal.reason.contains(text) && !refusal.is_final, "{refusal:?}");
    }
}

#[test]
fn wiped_member_keeps_its_role_despite_the_learner_limit() {
    Case::new(&[Role::Spare], 2).assert_added(Some(2), true);
    Case::new(&[Role::Spare], 3).assert_added(Some(3), false);
    Case::new(&[Role::Joining], 3).assert_added(Some(3), true);
}

#[test]
fn id_is_reused_only_for_a_learner_that_never_ran() {
    let mut case = Case::new(&[Role::Joining], 3);
    case.view.members[3].name.clear();
    case.assert_added(Some(3), true);
    case.view.members[3].has_acknowledged = false;
    assert_eq!(case.run(), Ok(Admission::Unused(3)));
    case.view.members[3].role = Role::Voter;
    case.probe.spare = true;
    case.assert_added(Some(3), false);
    case.probe.spare = false;
    case.assert_added(Some(3), true);
}

#[test]
fn only_the_process_at_the_recorded_url_replaces_a_member() {
    let mut case = Case::new(&[], 2);
    case.request.peer_urls = [urls(9), urls(2)].concat();
    assert_eq!(classify(&case.view, &case.context, &case.request).unwrap().urls(), urls(2));
    case.probe.name = "other".to_owned();
    case.assert_refused("check --name");
    case.probe.token = 0;
    case.assert_refused("not the one that asked");
    case.request.token = 0;
    case.assert_refused("needs a token");
    Case::new(&[], 0).assert_refused("belongs to the leader");
}

#[test]
fn growth_needs_certificates_and_self_heal() {
    let mut case = Case::new(&[], 9);
    case.assert_refused("member add");
    case.context.peers_have_certificates = true;
    case.assert_added(None, true);
    case.view.members.iter_mut().for_each(|member| member.health.report.self_heal = false);
    case.assert_refused("member add");
}

#[test]
fn growth_is_limited() {
    let mut case = Case::new(&[Role::Joining, Role::Spare], 9);
    case.context.peers_have_certificates = true;
    case.assert_refused("has caught up");
    case.probe.spare = true;
    case.assert_refused("--max-learners");
    case.probe.name = "m1".to_owned();
    case.assert_refused("same name");
    case.request.peer_urls = vec!["not a URL".to_owned()];
    case.assert_refused("valid peer URLs");
}

#[test]
fn initial_cluster_admits_only_a_spare() {
    let mut case = Case::new(&[], 9);
    case.context.contacts = vec![urls(9)];
    case.assert_refused("member add");
    case.probe.spare = true;
    case.assert_added(None, false);
}

#[test]
fn removed_member_returns_only_if_a_spare_replaced_it() {
    let mut case = Case::new(&[], 9);
    (case.context.is_former_id_removed, case.context.peers_have_certificates) = (true, true);
    assert!(case.run().unwrap_err().is_final);
    case.context.replaced =
        vec![(pb::Member { name: "m9".to_owned(), peer_ur_ls: urls(9), ..pb::Member::default() }, Default::default())];
    case.assert_added(None, false);
}

#[test]
fn wiping_a_removed_member_does_not_undo_its_removal() {
    let mut case = Case::new(&[], 9);
    (case.context.removed_names, case.context.peers_have_certificates) = (vec!["m9".to_owned()], true);
    case.assert_refused("etcdctl member add m9 --peer-urls http://m9:2380");
}

#[test]
fn cluster_token_is_compared_unless_an_operator_added_the_member() {
    for id in [2, 9] {
        let mut case = Case::new(&[], id);
        (case.request.cluster_token, case.context.peers_have_certificates) = (6, true);
        case.assert_refused("--initial-cluster-token");
    }
    let mut case = Case::new(&[Role::Joining], 3);
    case.request.cluster_token = 6;
    case.view.members[3].name.clear();
    case.assert_added(Some(3), true);
}

#[test]
fn bare_mount_point_and_swapped_volume_are_not_repaired() {
    let mut case = Case::new(&[], 2);
    case.view.members[2].profile.mounts = [("/mnt/a b/member".to_owned(), "/mnt/a b".to_owned())].into();
    case.request.mounts = vec![Mount { dir: "/mnt/a b/member".to_owned(), mount_point: "/".to_owned() }];
    case.assert_refused("run mount '/mnt/a b'");
    case.request.mounts[0].mount_point = "/mnt/a b".to_owned();
    case.assert_added(Some(2), true);
    case.context.former_name = "m1".to_owned();
    case.assert_refused("data of the member named m1");
}
