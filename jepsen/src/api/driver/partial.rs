//! Keeps the driver going on a server that lacks parts of etcd's API.

use std::time::Duration;

use super::{Driver, Outcome, ROOT, Request, SETUP_REQUESTS_MAX, Scenario, pb};
use crate::api::support::NO_IDS;
use crate::api::transport::supply_ids;
use crate::proto::{v3electionpb, v3lockpb};

/// Maximum number of postponed writes. Further ones are not sent.
const POSTPONED_MAX: usize = 64;

impl Driver {
    /// Returns the form in which a request is sent now, if any.
    ///
    /// A server that lacks part of the KV service often lacks validation too, and the model cannot
    /// follow a write that it rejects. Such writes come last, so that the rest is checked first.
    pub(super) fn adapt(&mut self, request: Request) -> Option<Request> {
        let request = self.checker.support.adapt(request)?;
        let may_diverge = self.checker.lacks("KV/")
            && request.method().starts_with("KV/")
            && request.may_write()
            && self.checker.model().clone().apply(ROOT, &request, None).is_err();
        let Some(postponed) = self.postponed.as_mut().filter(|_| may_diverge) else { return Some(request) };
        if postponed.len() < POSTPONED_MAX && !postponed.contains(&request) {
            postponed.push(request);
        }
        None
    }

    /// Sends the invalid writes that were postponed.
    pub async fn send_postponed(&mut self, limit: Duration) -> Option<()> {
        for request in self.postponed.take().unwrap_or_default() {
            self.write(ROOT, &request, limit).await?;
        }
        Some(())
    }

    /// Reads the new store and tries each service, with requests that change nothing.
    pub(super) async fn survey(&mut self) -> Option<()> {
        let all = Request::Range(pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() });
        if self.probe(all.clone()).await? == Outcome::Rejected(NO_IDS.into()) {
            supply_ids(&mut self.transport);
            self.probe(all).await?;
        }
        for request in [
            Request::AuthStatus(Default::default()),
            Request::LeaseRevoke(pb::LeaseRevokeRequest { id: i64::MAX }),
            Request::Alarm(Default::default()),
            Request::Unlock(v3lockpb::UnlockRequest { key: "absent".into() }),
            Request::Leader(v3electionpb::LeaderRequest { name: "absent".into() }),
        ] {
            self.probe(request).await?;
        }
        self.needs_survey = false;
        Some(())
    }

    async fn probe(&mut self, request: Request) -> Option<Outcome> {
        let (record, _) = self.call("", request, self.timeout()).await;
        let outcome = record.outcome.clone();
        self.commit(vec![record]).map(|()| outcome)
    }

    /// Returns the next setup request that the server can serve, if one is missing.
    pub(super) fn next_setup(&mut self) -> Option<Request> {
        let mut request = self.generator.setup(self.checker.model())?;
        // The generator proceeds to the next request once this copy has the effect of the last.
        let mut model = self.checker.model().clone();
        for _ in 0..SETUP_REQUESTS_MAX {
            let is_possible = match &request {
                // The transaction is repeated until keys are attached to a lease.
                Request::LeaseGrant(_) | Request::Txn(_) => self.checker.support.has_leases(),
                Request::Compact(compact) => compact.revision <= self.checker.model().store.revision(),
                _ => !request.changes_auth() || !self.checker.lacks("Auth/"),
            };
            if is_possible && !self.checker.lacks(request.method()) {
                return Some(request);
            }
            model.apply(ROOT, &request, None).ok()?;
            request = self.generator.setup(&model)?;
        }
        None
    }

    /// Returns true once a watch was wrong. The checker reports only the first, and further ones
    /// could wait in vain for what etcd would send.
    pub(super) fn skips_watches(&self) -> bool {
        self.checker.differences.contains_key("Watch/Watch")
    }

    /// Returns true if the scenario would wait for a service that the server lacks.
    pub(super) fn cannot_play(&self, scenario: Scenario) -> bool {
        matches!(scenario, Scenario::Contend)
            && ["Lock/", "Election/", "Lease/LeaseGrant", "Lease/LeaseRevoke"]
                .iter()
                .any(|part| self.checker.lacks(part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::checker::{Checker, HORIZON};

    #[test]
    fn invalid_writes_wait_only_if_the_kv_service_is_partial() {
        let put = |key: &'static str| Request::Put(pb::PutRequest { key: key.into(), ..Default::default() });
        let mut driver = Driver::new(Box::new(|_, _| ()), 1, 1, Checker::new(HORIZON).tolerant());
        assert_eq!(driver.adapt(put("")), Some(put("")));

        let lack = Outcome::Rejected("Unimplemented: txn".into());
        let record = driver.record("", Request::Txn(Default::default()), lack);
        driver.checker.support.learn(&record);
        assert_eq!(driver.adapt(put("a")), Some(put("a")));
        assert_eq!(driver.adapt(put("")), None);
        assert_eq!(driver.postponed.take(), Some(vec![put("")]));
        assert_eq!(driver.adapt(put("")), Some(put("")));
    }
}
