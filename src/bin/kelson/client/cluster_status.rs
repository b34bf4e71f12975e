//! How clusters are, as their members say it: status, list of members, metrics and pages, of kelson and of etcd. Some
//! endpoints are enough to find all members of their clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use http::HeaderMap;
use http::header::DATE;
use kelson::internal::base::clock::Clock;
use kelson::internal::metrics::BucketCounts;
use kelson::proto::etcdserverpb::{Member, StatusResponse};
use tokio::io::AsyncReadExt;

use crate::args::{ExitError, Matches, exit};
use crate::client::dial::Remote;
use crate::client::scrape::Scrape;
use crate::etcdctl::client::{Client, Settings};
use crate::printable::{MESSAGE_CHARS_MAX, NAME_CHARS_MAX, printable};

/// Why a member is not seen whose clients are sent to another one.
pub const WRONG_MEMBER: &str = "another member responds at";

/// The name that rustls gives this TLS alert.
const CERTIFICATE_REQUIRED: &str = "CertificateRequired";
/// Parts of the errors with which a running member rejects a client, each with the next step.
const AUTHENTICATION_ERRORS: [(&str, &str); 5] = [
    ("etcdserver: user name is empty", "Pass --user NAME:PASSWORD"),
    ("etcdserver: authentication failed", "Check the name and password given with --user"),
    ("etcdserver: invalid auth token", "Pass --user NAME:PASSWORD, or a valid token"),
    ("etcdserver: permission denied", "Pass --user with a user that has the root role"),
    (CERTIFICATE_REQUIRED, "Pass a client certificate with --cert and --key"),
];

/// Fails if no member returned its status. The exit code tells rejection from unreachability.
pub fn require_status(clusters: &[Cluster]) -> Result<(), ExitError> {
    let members = || clusters.iter().flat_map(|cluster| &cluster.members);
    if members().any(|entry| entry.sample.is_ok()) {
        return Ok(());
    }
    let is_rejected = members().any(|entry| entry.authentication_advice().is_some());
    Err(ExitError::silent(if is_rejected { exit::ERROR } else { exit::CONNECTION }))
}

/// Finds members and asks them.
pub struct Poller {
    settings: Settings,
    timeout: Duration,
    clock: Clock,
    /// Whom to ask, and whether he was given.
    clients: BTreeMap<String, PollTarget>,
}

struct PollTarget {
    client: Arc<Client>,
    is_seed: bool,
}

/// What was found of one cluster.
#[derive(Debug, Default)]
pub struct Cluster {
    /// 0 while nobody of it answers.
    pub id: u64,
    /// Those who answer, and those who should.
    pub members: Vec<MemberStatus>,
}

/// One member.
#[derive(Debug)]
pub struct MemberStatus {
    /// As it is in the list of members.
    pub member: Member,
    /// Where it was asked.
    pub endpoint: String,
    /// What it said, or why it did not.
    pub sample: Result<Sample, String>,
}

/// What one member says of itself.
#[derive(Clone, Debug)]
pub struct Sample {
    /// By the API.
    pub status: StatusResponse,
    /// By our clock.
    pub taken_at: Duration,
    /// Or why there are none.
    pub metrics: Result<Scrape, String>,
    /// By how many seconds its clock is ahead of ours, as far as its pages say it: to the second.
    pub clock_offset_seconds: Option<i64>,
}

impl Cluster {
    /// Those who answer.
    pub fn samples(&self) -> impl Iterator<Item = &Sample> {
        self.members.iter().filter_map(|entry| entry.sample.as_ref().ok())
    }

    /// The leader's id, as those say it who know it best; `None` if nobody knows one.
    pub fn leader(&self) -> Option<u64> {
        // A learner of etcd goes on naming one that is gone.
        let knows_leader =
            |sample: &&Sample| sample.status.leader != 0 && (sample.is_kelson() || !sample.status.is_learner);
        self.samples()
            .filter(knows_leader)
            .max_by_key(|sample| sample.status.raft_term)
            .map(|sample| sample.status.leader)
    }

    /// The newest entry of the log that anybody knows.
    pub fn max_raft_index(&self) -> u64 {
        self.samples().map(|sample| sample.status.raft_index).max().unwrap_or(0)
    }

    /// Alarms, each with the member that has it: `NOSPACE of a`.
    pub fn alarms(&self) -> Vec<String> {
        let errors = self.samples().flat_map(|sample| &sample.status.errors);
        let alarms = errors.filter_map(|error| error.trim().strip_prefix("memberID:")?.split_once(" alarm:"));
        let named: BTreeSet<_> = alarms
            .map(|(id, alarm)| {
                // Some builds of etcd put two spaces between both.
                let id = id.trim_end();
                let entry = self.members.iter().find(|entry| entry.member.id.to_string() == id);
                format!("{} on {}", alarm.trim(), entry.map_or_else(|| id.to_owned(), MemberStatus::name))
            })
            .collect();
        named.into_iter().collect()
    }
}

impl MemberStatus {
    /// The name to show.
    pub fn name(&self) -> String {
        match self.member.name.as_str() {
            "" if self.member.id != 0 => format!("{:x}", self.member.id),
            "" => printable(&self.endpoint, MESSAGE_CHARS_MAX),
            name => printable(name, NAME_CHARS_MAX),
        }
    }

    /// The next step, if the member is running but rejected this client's credentials.
    pub fn authentication_advice(&self) -> Option<&'static str> {
        let reason = self.sample.as_ref().err()?;
        AUTHENTICATION_ERRORS.iter().find(|(error, _)| reason.contains(error)).map(|(_, advice)| *advice)
    }
}

impl Sample {
    /// A metric's sum; 0 if it is not there.
    pub fn metric(&self, name: &str) -> f64 {
        self.try_metric(name).unwrap_or(0.0)
    }

    /// A metric's sum; `None` if it is not there, as when the page did not come in time.
    pub fn try_metric(&self, name: &str) -> Option<f64> {
        self.metrics.as_ref().ok()?.sum(name)
    }

    /// What it runs; kelson by its own version, for as etcd's each of them speaks.
    pub fn version(&self) -> String {
        let build_info =
            self.metrics.iter().flat_map(|metrics| metrics.by_label("kelson_build_info", "version")).next();
        let version =
            build_info.map_or_else(|| self.status.version.clone(), |(version, _)| format!("kelson {version}"));
        printable(&version, NAME_CHARS_MAX)
    }

    /// Whether it is no etcd.
    pub fn is_kelson(&self) -> bool {
        self.metric("kelson_build_info") > 0.0
    }

    /// Its own id.
    pub fn member_id(&self) -> u64 {
        self.status.header.unwrap_or_default().member_id
    }

    /// Whether it leads.
    pub fn is_leader(&self) -> bool {
        self.status.leader != 0 && self.status.leader == self.member_id()
    }

    /// How much of something has happened since an earlier look, by the second; `None` if one of both does not know.
    pub fn rate_since(&self, previous: &Self, name: &str) -> Option<f64> {
        let seconds = self.taken_at.saturating_sub(previous.taken_at).as_secs_f64().max(0.001);
        Some((self.try_metric(name)? - previous.try_metric(name)?).max(0.0) / seconds)
    }

    /// The time in seconds that 99 of 100 did not exceed since an earlier look; since the start, where too few came
    /// meanwhile, and `None` where there are too few at all.
    pub fn p99_since(&self, previous: Option<&Self>, name: &str) -> Option<f64> {
        /// Of fewer the slowest is chance.
        const COUNT_MIN: u64 = 100;
        let histogram = |sample: &Self| sample.metrics.as_ref().ok().map(|metrics| metrics.histogram(name));
        let (now, earlier) = (histogram(self)?, previous.and_then(histogram).unwrap_or_default());
        let baselines = [earlier, BucketCounts::default()];
        let baseline = baselines.iter().find(|baseline| now.count().saturating_sub(baseline.count()) >= COUNT_MIN)?;
        now.quantile_since(baseline, 0.99)
    }
}

impl Poller {
    /// Of the clusters that words and flags name. Nobody is waited for longer than `patience`.
    pub async fn new(matches: &Matches, timeout: Duration) -> Result<Self, ExitError> {
        let mut settings = Settings::new(matches).await?;
        let addresses: Vec<_> = matches.args.iter().map(|word| String::from_utf8_lossy(word)).collect();
        if !addresses.is_empty() {
            // What the environment or the default says is for who names nobody.
            if !matches.is_given("endpoints") {
                settings.endpoints.clear();
            }
            let addresses = addresses.join(",");
            settings.endpoints.extend(addresses.split(',').filter(|word| !word.is_empty()).map(str::to_owned));
        }
        let timeout = timeout.min(matches.duration("command-timeout"));
        let mut poller = Self { clock: Clock::system(), clients: BTreeMap::new(), timeout, settings };
        for endpoint in poller.settings.endpoints.clone() {
            poller.add_endpoint(endpoint, true)?;
        }
        Ok(poller)
    }

    fn add_endpoint(&mut self, endpoint: String, is_seed: bool) -> Result<(), ExitError> {
        let Settings { access, matches: given, .. } = &self.settings;
        let mut client = Client::unconnected(std::slice::from_ref(&endpoint), access.clone(), given)?;
        (client.is_quiet, client.timeout) = (true, self.timeout);
        self.clients.insert(endpoint, PollTarget { client: Arc::new(client), is_seed });
        Ok(())
    }

    /// The client of an endpoint that was asked.
    pub fn client(&self, endpoint: &str) -> Option<&Client> {
        self.clients.get(endpoint).map(|target| &*target.client)
    }

    /// Asks everybody, also those whom the lists of members name.
    pub async fn poll(&mut self) -> Vec<Cluster> {
        let mut responses = self.poll_endpoints(&BTreeSet::new()).await;
        let lists = self.fetch_member_lists(&responses).await;
        let responding_ids: BTreeSet<_> = responses.values().flatten().map(Sample::member_id).collect();
        let polled: BTreeSet<_> = responses.keys().cloned().collect();
        for member in lists.values().flatten().filter(|member| !responding_ids.contains(&member.id)) {
            for url in member.client_ur_ls.iter().filter(|url| !polled.contains(*url)) {
                // A URL that is none is the same as nobody there.
                drop(self.add_endpoint(url.clone(), false));
            }
        }
        responses.extend(self.poll_endpoints(&polled).await);
        group_by_cluster(responses, lists, |endpoint| self.clients.get(endpoint).is_some_and(|target| target.is_seed))
    }

    /// Asks everybody but those who were asked before.
    async fn poll_endpoints(&self, skip: &BTreeSet<String>) -> BTreeMap<String, Result<Sample, String>> {
        let new = self.clients.iter().filter(|(endpoint, _)| !skip.contains(*endpoint));
        let clock = &self.clock;
        let requests =
            new.map(|(endpoint, target)| async move { (endpoint.clone(), fetch_sample(&target.client, clock).await) });
        join_all(requests).await.into_iter().collect()
    }

    /// The members of each cluster, as one of it knows them.
    async fn fetch_member_lists(
        &self,
        responses: &BTreeMap<String, Result<Sample, String>>,
    ) -> BTreeMap<u64, Vec<Member>> {
        let mut lists = BTreeMap::new();
        for (endpoint, sample) in responses {
            let Ok(sample) = sample else { continue };
            let cluster = sample.status.header.unwrap_or_default().cluster_id;
            // A learner does not say it.
            if !lists.contains_key(&cluster)
                && let Ok(list) = self.clients[endpoint].client.real_members().await
            {
                lists.insert(cluster, list.members);
            }
        }
        lists
    }
}

/// Gives each member what was answered for it. Several may say the same address, such as one that is everybody's own: who answers
/// there says himself who he is.
fn group_by_cluster(
    mut responses: BTreeMap<String, Result<Sample, String>>,
    lists: BTreeMap<u64, Vec<Member>>,
    is_seed: impl Fn(&str) -> bool,
) -> Vec<Cluster> {
    let mut clusters = Vec::new();
    let listed: BTreeSet<_> = lists
        .values()
        .flatten()
        .flat_map(|member| &member.client_ur_ls)
        .map(|url| strip_scheme(url).to_owned())
        .collect();
    let reachable: BTreeSet<_> =
        responses.iter().filter(|(_, sample)| sample.is_ok()).map(|(endpoint, _)| endpoint.clone()).collect();
    let errors =
        responses.iter().filter_map(|(endpoint, sample)| Some((endpoint.clone(), sample.as_ref().err()?.clone())));
    let errors: BTreeMap<_, _> = errors.collect();
    for (id, members) in lists {
        let mut cluster = Cluster { id, members: Vec::new() };
        for member in members {
            let is_from_member = |(_, sample): &(&String, &Result<Sample, String>)| matches!(sample, Ok(sample) if sample.member_id() == member.id);
            let responding = responses.iter().find(is_from_member).map(|(endpoint, _)| endpoint.clone());
            let has_error = |url: &&String| errors.contains_key(*url);
            let endpoint =
                responding.or_else(|| member.client_ur_ls.iter().find(has_error).cloned()).unwrap_or_default();
            let sample = responses.remove(&endpoint).unwrap_or_else(|| {
                if let Some(reason) = errors.get(&endpoint) {
                    return Err(reason.clone());
                }
                let shared_url = member.client_ur_ls.iter().find(|url| reachable.contains(*url));
                let no_client_urls = || "the member has not published its client URLs".to_owned();
                Err(shared_url.map_or_else(no_client_urls, |url| format!("{WRONG_MEMBER} {url}")))
            });
            // The same member may be asked in several places.
            responses.retain(|url, other| match other {
                Ok(other) => other.member_id() != member.id,
                Err(_) => !member.client_ur_ls.contains(url),
            });
            cluster.members.push(MemberStatus { member, endpoint, sample });
        }
        clusters.push(cluster);
    }
    let is_unlisted = |endpoint: &String| is_seed(endpoint) && !listed.contains(strip_scheme(endpoint));
    let unlisted = responses.into_iter().filter(|(endpoint, _)| is_unlisted(endpoint));
    let unlisted: Vec<_> =
        unlisted.map(|(endpoint, sample)| MemberStatus { member: Member::default(), endpoint, sample }).collect();
    if !unlisted.is_empty() {
        clusters.push(Cluster { id: 0, members: unlisted });
    }
    clusters
}

/// An endpoint may stand without the scheme that its member tells.
fn strip_scheme(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, address)| address)
}

async fn fetch_sample(client: &Client, clock: &Clock) -> Result<Sample, String> {
    let request = async {
        if client.session().token.is_none() {
            client.log_in(client.timeout).await?;
        }
        match client.status().await {
            // It began anew, or forgot him.
            Err(error) if error.has_message("etcdserver: invalid auth token") => {
                client.log_in(client.timeout).await?;
                client.status().await
            }
            result => result,
        }
    };
    let status = tokio::select! {
        status = request => status.map_err(|error| error.to_string()),
        // That is an answer, too, and waiting would not make it another.
        () = client.connection_refused() => Err("nothing is listening at this address".to_owned()),
    };
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            return Err(certificate_alert(client.remote()).await.or_else(|| client.last_error()).unwrap_or(error));
        }
    };
    let started_at = clock.now();
    let (response, taken_at) = (client.http_get("/metrics").await, clock.now());
    let clock_offset_seconds = response.as_ref().ok().and_then(|response| {
        estimate_clock_offset(response.headers(), taken_at - started_at, clock.unix_millis() / 1000)
    });
    let metrics = response.and_then(|response| match response.status() {
        http::StatusCode::OK => Ok(Scrape::parse(&String::from_utf8_lossy(response.body()))),
        status => Err(format!("/metrics returned {status}")),
    });
    Ok(Sample { status, taken_at, metrics, clock_offset_seconds })
}

/// The alert of a member that demands a client certificate. TLS 1.3 sends it after the handshake,
/// so a request often sees only a broken pipe. A connection that writes nothing receives it.
async fn certificate_alert(remote: &Remote) -> Option<String> {
    const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
    if !remote.is_tls() {
        return None;
    }
    let probe = async { remote.dial().await?.read_u8().await };
    let error = tokio::time::timeout(PROBE_TIMEOUT, probe).await.ok()?.err()?.to_string();
    error.contains(CERTIFICATE_REQUIRED).then_some(error)
}

/// By how many seconds a member's clock is ahead of ours, give or take one, as the date of a page says that has just come and `took` so
/// long. When a page that takes longer was dated, nobody knows.
fn estimate_clock_offset(headers: &HeaderMap, latency: Duration, unix_seconds: u64) -> Option<i64> {
    let date = headers.get(DATE).filter(|_| latency < Duration::from_secs(1))?.to_str().ok()?;
    let date = httpdate::parse_http_date(date).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(i64::try_from(date.as_secs()).ok()? - i64::try_from(unix_seconds).ok()?)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use kelson::proto::etcdserverpb::ResponseHeader;

    use super::*;

    /// Members that were busy seemed to have clocks that are behind.
    #[test]
    fn slow_response_gives_no_clock_offset() {
        let mut headers = HeaderMap::new();
        headers.insert(DATE, HeaderValue::from_static("Thu, 01 Jan 1970 00:01:40 GMT"));
        let ahead = |latency| estimate_clock_offset(&headers, Duration::from_millis(latency), 107);
        assert_eq!([ahead(20), ahead(4000)], [Some(-7), None]);
    }

    #[test]
    fn shared_client_url_is_attributed_to_one_member() {
        let shared_url = "http://localhost:2379".to_owned();
        let member = |id| Member { id, client_ur_ls: vec![shared_url.clone()], ..Default::default() };
        let sample = || {
            let header = Some(ResponseHeader { cluster_id: 9, member_id: 2, ..Default::default() });
            let status = StatusResponse { header, ..Default::default() };
            Ok(Sample { status, taken_at: Duration::ZERO, metrics: Err("none".to_owned()), clock_offset_seconds: None })
        };
        let responses = BTreeMap::from([("127.0.0.1:2379".to_owned(), sample()), (shared_url.clone(), sample())]);
        let lists = BTreeMap::from([(9, [1, 2, 3].map(member).to_vec())]);
        let clusters = group_by_cluster(responses, lists, |_| true);
        assert_eq!(clusters.len(), 1, "{clusters:?}");
        let entry = clusters[0].members.iter().map(|entry| entry.sample.as_ref());
        let ids = entry.map(|sample| sample.map(Sample::member_id).map_err(String::as_str));
        let shadowed = Err("another member responds at http://localhost:2379");
        assert_eq!(ids.collect::<Vec<_>>(), [shadowed, Ok(2), shadowed]);

        let responses = BTreeMap::from([(shared_url.clone(), Err("refused".to_owned()))]);
        let clusters = group_by_cluster(responses, BTreeMap::from([(9, vec![member(1), member(2)])]), |_| true);
        let reasons = clusters[0].members.iter().map(|entry| entry.sample.as_ref().err().map(String::as_str));
        assert_eq!(reasons.collect::<Vec<_>>(), [Some("refused"); 2]);
    }
}
