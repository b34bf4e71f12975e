//! The replicated set of active alarms, like etcd's `v3alarm` package. `apply` consults it to
//! reject commands.

use std::collections::BTreeSet;

use kelson_base::proto::etcdserverpb as pb;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;

/// The stored type of the alarm for an exhausted quota. Clients see it as NOSPACE, but it rejects
/// no command here: the member that receives a write decides whether it may pass.
///
/// Every release stores an alarm of an unknown type and ignores it, so raising this one needs no new
/// entry format, and works while a member is down.
pub const QUOTA_ALARM: i32 = 1001;

/// Active alarms, ordered by type and then by member ID.
#[derive(Clone, Debug, Default)]
pub struct Alarms {
    raised: BTreeSet<(i32, u64)>,
}

impl Alarms {
    /// Restores the alarms stored in [`super::Meta`].
    pub fn new(alarms: &[pb::AlarmMember]) -> Self {
        Self { raised: alarms.iter().map(|alarm| (alarm.alarm, alarm.member_id)).collect() }
    }

    /// Activates, deactivates or lists alarms as etcd does, and returns the matching or affected
    /// ones. An unknown action, which `api::grpc` rejects earlier, does nothing.
    pub fn apply(&mut self, request: &pb::AlarmRequest) -> Vec<pb::AlarmMember> {
        let alarm = (request.alarm, request.member_id);
        let affected = vec![pb::AlarmMember { member_id: request.member_id, alarm: request.alarm }];
        match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                let matches_any_type = request.alarm == AlarmType::None as i32;
                self.list().into_iter().filter(|raised| matches_any_type || raised.alarm == request.alarm).collect()
            }
            Ok(AlarmAction::Activate) if request.alarm != AlarmType::None as i32 => {
                self.raised.insert(alarm);
                affected
            }
            Ok(AlarmAction::Deactivate) if self.raised.remove(&alarm) => affected,
            Ok(AlarmAction::Activate | AlarmAction::Deactivate) | Err(_) => Vec::new(),
        }
    }

    /// Returns all active alarms as clients see them.
    pub fn list(&self) -> Vec<pb::AlarmMember> {
        let as_seen = |alarm| if alarm == QUOTA_ALARM { AlarmType::Nospace.into() } else { alarm };
        Self { raised: self.raised.iter().map(|&(alarm, member_id)| (as_seen(alarm), member_id)).collect() }.stored()
    }

    /// Returns the members that have raised [`QUOTA_ALARM`].
    pub(crate) fn quota_owners(&self) -> impl Iterator<Item = u64> {
        self.raised.range((QUOTA_ALARM, 0)..=(QUOTA_ALARM, u64::MAX)).map(|(_, member_id)| *member_id)
    }

    /// Returns all active alarms with their stored types.
    pub(crate) fn stored(&self) -> Vec<pb::AlarmMember> {
        self.raised.iter().map(|&(alarm, member_id)| pb::AlarmMember { member_id, alarm }).collect()
    }

    /// Returns true if any member has raised `alarm`.
    pub(crate) fn is_raised(&self, alarm: AlarmType) -> bool {
        self.raised.range((alarm as i32, 0)..=(alarm as i32, u64::MAX)).next().is_some()
    }
}
