//! The checks that decide if a switch is safe, and their report for `--status`.

use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::go_parse::go_duration;
use kelson_base::task;

use super::control::Order;
use super::side::Side;
use super::{Switch, active, census};
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::fence::{self, Access};
use crate::cmd::migrate::follower::{Feed, LAG_REVISIONS_MAX};
use crate::cmd::migrate::users::Fencing;
use crate::cmd::migrate::{finish, target};
use crate::common::plural;

impl Switch {
    /// Rejects a switch that cannot succeed, or would leave a side exposed. It changes nothing.
    pub(super) async fn check_sides(&mut self, feed: &Feed, order: &Order) -> Result<()> {
        finish::require_data(&feed.source).await?;
        self.follower.target.require_ready().await?;
        active::require_servable(&feed.source, self.options.has_certificate).await?;
        if !order.allows_auth_bypass {
            fence::require_safe_freeze(self.active(), &feed.source).await?;
        }
        // With --fence, the operator counts on a way back.
        if self.options.replay.fencing == Fencing::Target {
            self.check_encryption_of_way_back(feed).await?;
        }
        Ok(())
    }

    /// Observes the active side for direct clients, and follows it meanwhile. The outer error is one
    /// of following.
    pub(super) async fn check_clients(&mut self, feed: &mut Feed) -> Result<Result<()>> {
        let census = census::require_no_direct_clients(self.active().clone(), self.options.connector.clone());
        let mut census = task::spawn(census).abort_on_drop();
        loop {
            tokio::select! {
                result = &mut census => {
                    return result.map_err(|error| Error::Fatal(format!("cannot look for direct clients: {error}")));
                }
                work = feed.next() => self.follower.handle(feed, work).await?,
            }
        }
    }

    async fn check_encryption_of_way_back(&self, feed: &Feed) -> Result<()> {
        let next = self.follower.target.member().status().await?;
        let is_allowed = self.options.replay.in_clear || feed.source.status().await?.is_encrypted;
        target::require_no_leak(self.standby(), &next, self.active(), is_allowed)
    }

    /// `--status`: returns the report, as an error if a switch is not safe. The outer error is one of
    /// following.
    pub(super) async fn status(&mut self, feed: &mut Feed, order: &Order) -> Result<Result<String, String>> {
        let mut copy = self.follower.target.require_ready().await;
        if copy.is_ok() {
            copy = self.follower.target.preview_users(&feed.source).await;
        }
        let copy = copy.map_err(|error| error.to_string());
        let mut verdict = match &copy {
            Ok(()) => self.check_sides(feed, order).await.map_err(|error| error.to_string()),
            Err(reason) => Err(reason.clone()),
        };
        if verdict.is_ok() {
            verdict = self.check_clients(feed).await?.map_err(|error| error.to_string());
        }
        let lag = self.follower.lag(feed).await?;
        let progress = self.progress.lock().clone();
        let copy = copy.and(match lag {
            _ if progress.has_diverged => Err("the last comparison found a difference; see the log".to_owned()),
            _ if progress.verified_revision == 0 => Err("no comparison has ended yet; wait for it".to_owned()),
            ..=LAG_REVISIONS_MAX => Ok(()),
            _ => Err("the copy is too far behind; wait until it has caught up".to_owned()),
        });
        let way_back = match self.state.record.active {
            Side::Source => self.describe_future_way_back(feed).await?,
            Side::Target => copy.as_ref().map_or_else(|reason| format!("not ready: {reason}"), |()| "ready".to_owned()),
        };
        Ok(self.report(&way_back, verdict.and(copy)))
    }

    /// Returns the report of a migration whose copy does not follow.
    pub(super) fn status_after(&self, error: &Error) -> Result<String, String> {
        let way_back = match self.state.record.active {
            Side::Source => "unknown".to_owned(),
            Side::Target => "not ready: the source does not follow".to_owned(),
        };
        self.report(&way_back, Err(error.to_string()))
    }

    async fn describe_future_way_back(&self, feed: &Feed) -> Result<String> {
        let is_etcd = feed.source.status().await?.is_replica.is_none();
        Ok(if is_etcd && !Access::read(&feed.source).await?.allows_lockout() {
            "none: an etcd with users stays frozen after the switch".to_owned()
        } else if is_etcd && self.options.replay.fencing != Fencing::Target {
            "none: without --fence, etcd stays frozen after the switch".to_owned()
        } else if let Err(error) = self.check_encryption_of_way_back(feed).await {
            format!("none: {error}")
        } else {
            "ready: the source will follow after the switch".to_owned()
        })
    }

    fn report(&self, way_back: &str, verdict: Result<(), String>) -> Result<String, String> {
        let progress = self.progress.lock().clone();
        let now = Clock::system().unix_time().as_secs();
        let age = |unix_seconds| go_duration(Duration::from_secs(now.saturating_sub(unix_seconds)));
        let lag = match progress.heard_unix_seconds {
            0 => "unknown".to_owned(),
            time => {
                format!("{} at revision {}, {} ago", plural(progress.lag(), "revision"), progress.revision, age(time))
            }
        };
        let comparison = match progress.verified_revision {
            _ if progress.has_diverged => "the sides differ".to_owned(),
            0 => "none yet".to_owned(),
            revision => format!("equal at revision {revision}, {} ago", age(progress.verified_unix_seconds)),
        };
        let text = format!(
            "{}\nLag: {lag}\nLast comparison: {comparison}\nWay back: {way_back}\nSwitch to the {}:",
            self.describe_active(),
            self.state.record.active.other()
        );
        match verdict {
            Ok(()) => {
                Ok(format!("{text} safe: the copy follows, and no direct client has shown in {:?}", census::WINDOW))
            }
            Err(reason) => Err(format!("{text} not safe: {reason}")),
        }
    }
}
