//! How clusters are, as their members say it: status, list of members, metrics and pages, of kelson and of etcd. Some
//! endpoints are enough to find all members of their clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use http::HeaderMap;
use http::header::DATE;
use kelson::internal::base::clock::Clock;
use kelson::internal::metrics::Spread;
use kelson::proto::etcdserverpb::{Member, StatusResponse};
use tokio::io::AsyncReadExt;

use crate::args::{ExitError, Given, exit};
use crate::client::dial::Remote;
use crate::client::scrape::Scrape;
use crate::etcdctl::client::{Client, Settings};
use crate::printable::{MESSAGE_CHARS_MAX, NAME_CHARS_MAX, printable};

/// Why a member is not seen whose clients are sent to another one.
pub const NOT_ITS_OWN: &str = "another member answers at";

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
    if members().any(|seen| seen.vitals.is_ok()) {
        return Ok(());
    }
    let is_rejected = members().any(|seen| seen.authentication_advice().is_some());
    Err(ExitError::silent(if is_rejected { exit::ERROR } else { exit::CONNECTION }))
}

/// Finds members and asks them.
pub struct Observer {
    settings: Settings,
    patience: Duration,
    clock: Clock,
    /// Whom to ask, and whether he was given.
    clients: BTreeMap<String, Watched>,
}

struct Watched {
    client: Arc<Client>,
    is_given: bool,
}

/// What was found of one cluster.
#[derive(Debug, Default)]
pub struct Cluster {
    /// 0 while nobody of it answers.
    pub id: u64,
    /// Those who answer, and those who should.
    pub members: Vec<Seen>,
}

/// One member.
#[derive(Debug)]
pub struct Seen {
    /// As it is in the list of members.
    pub member: Member,
    /// Where it was asked.
    pub endpoint: String,
    /// What it said, or why it did not.
    pub vitals: Result<Vitals, String>,
}

/// What one member says of itself.
#[derive(Clone, Debug)]
pub struct Vitals {
    /// By the API.
    pub status: StatusResponse,
    /// By our clock.
    pub at: Duration,
    /// Or why there are none.
    pub metrics: Result<Scrape, String>,
    /// By how many seconds its clock is ahead of ours, as far as its pages say it: to the second.
    pub ahead_seconds: Option<i64>,
}

impl Cluster {
    /// Those who answer.
    pub fn vitals(&self) -> impl Iterator<Item = &Vitals> {
        self.members.iter().filter_map(|seen| seen.vitals.as_ref().ok())
    }

    /// The leader's id, as those say it who know it best; `None` if nobody knows one.
    pub fn leader(&self) -> Option<u64> {
        // A learner of etcd goes on naming one that is gone.
        let knows = |vitals: &&Vitals| vitals.status.leader != 0 && (vitals.is_kelson() || !vitals.status.is_learner);
        self.vitals().filter(knows).max_by_key(|vitals| vitals.status.raft_term).map(|vitals| vitals.status.leader)
    }

    /// The newest entry of the log that anybody knows.
    pub fn index(&self) -> u64 {
        self.vitals().map(|vitals| vitals.status.raft_index).max().unwrap_or(0)
    }

    /// Alarms, each with the member that has it: `NOSPACE of a`.
    pub fn alarms(&self) -> Vec<String> {
        let errors = self.vitals().flat_map(|vitals| &vitals.status.errors);
        let alarms = errors.filter_map(|error| error.trim().strip_prefix("memberID:")?.split_once(" alarm:"));
        let named: BTreeSet<_> = alarms
            .map(|(id, alarm)| {
                // Some builds of etcd put two spaces between both.
                let id = id.trim_end();
                let seen = self.members.iter().find(|seen| seen.member.id.to_string() == id);
                format!("{} of {}", alarm.trim(), seen.map_or_else(|| id.to_owned(), Seen::name))
            })
            .collect();
        named.into_iter().collect()
    }
}

impl Seen {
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
        let reason = self.vitals.as_ref().err()?;
        AUTHENTICATION_ERRORS.iter().find(|(error, _)| reason.contains(error)).map(|(_, advice)| *advice)
    }
}

impl Vitals {
    /// A metric's sum; 0 if it is not there.
    pub fn metric(&self, name: &str) -> f64 {
        self.known_metric(name).unwrap_or(0.0)
    }

    /// A metric's sum; `None` if it is not there, as when the page did not come in time.
    pub fn known_metric(&self, name: &str) -> Option<f64> {
        self.metrics.as_ref().ok()?.sum(name)
    }

    /// What it runs; kelson by its own version, for as etcd's each of them speaks.
    pub fn version(&self) -> String {
        let own = self.metrics.iter().flat_map(|metrics| metrics.by_label("kelson_build_info", "version")).next();
        let version = own.map_or_else(|| self.status.version.clone(), |(version, _)| format!("kelson {version}"));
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
    pub fn rate_since(&self, before: &Self, name: &str) -> Option<f64> {
        let seconds = self.at.saturating_sub(before.at).as_secs_f64().max(0.001);
        Some((self.known_metric(name)? - before.known_metric(name)?).max(0.0) / seconds)
    }

    /// The time in seconds that 99 of 100 did not exceed since an earlier look; since the start, where too few came
    /// meanwhile, and `None` where there are too few at all.
    pub fn p99_since(&self, before: Option<&Self>, name: &str) -> Option<f64> {
        /// Of fewer the slowest is chance.
        const COUNT_MIN: u64 = 100;
        let spread = |vitals: &Self| vitals.metrics.as_ref().ok().map(|metrics| metrics.spread(name));
        let (now, earlier) = (spread(self)?, before.and_then(spread).unwrap_or_default());
        let starts = [earlier, Spread::default()];
        let start = starts.iter().find(|start| now.count().saturating_sub(start.count()) >= COUNT_MIN)?;
        now.quantile_since(start, 0.99)
    }
}

impl Observer {
    /// Of the clusters that words and flags name. Nobody is waited for longer than `patience`.
    pub async fn new(given: &Given, patience: Duration) -> Result<Self, ExitError> {
        let mut settings = Settings::new(given).await?;
        let words: Vec<_> = given.args.iter().map(|word| String::from_utf8_lossy(word)).collect();
        if !words.is_empty() {
            // What the environment or the default says is for who names nobody.
            if !given.is_given("endpoints") {
                settings.endpoints.clear();
            }
            let words = words.join(",");
            settings.endpoints.extend(words.split(',').filter(|word| !word.is_empty()).map(str::to_owned));
        }
        let patience = patience.min(given.duration("command-timeout"));
        let mut observer = Self { clock: Clock::system(), clients: BTreeMap::new(), patience, settings };
        for endpoint in observer.settings.endpoints.clone() {
            observer.watch(endpoint, true)?;
        }
        Ok(observer)
    }

    fn watch(&mut self, endpoint: String, is_given: bool) -> Result<(), ExitError> {
        let Settings { access, given, .. } = &self.settings;
        let mut client = Client::unconnected(std::slice::from_ref(&endpoint), access.clone(), given)?;
        (client.is_quiet, client.timeout) = (true, self.patience);
        self.clients.insert(endpoint, Watched { client: Arc::new(client), is_given });
        Ok(())
    }

    /// The client of an endpoint that was asked.
    pub fn client(&self, endpoint: &str) -> Option<&Client> {
        self.clients.get(endpoint).map(|watched| &*watched.client)
    }

    /// Asks everybody, also those whom the lists of members name.
    pub async fn look(&mut self) -> Vec<Cluster> {
        let mut answers = self.ask(&BTreeSet::new()).await;
        let lists = self.lists(&answers).await;
        let seen: BTreeSet<_> = answers.values().flatten().map(Vitals::member_id).collect();
        let asked: BTreeSet<_> = answers.keys().cloned().collect();
        for member in lists.values().flatten().filter(|member| !seen.contains(&member.id)) {
            for url in member.client_ur_ls.iter().filter(|url| !asked.contains(*url)) {
                // A URL that is none is the same as nobody there.
                drop(self.watch(url.clone(), false));
            }
        }
        answers.extend(self.ask(&asked).await);
        put_together(answers, lists, |endpoint| self.clients.get(endpoint).is_some_and(|watched| watched.is_given))
    }

    /// Asks everybody but those who were asked before.
    async fn ask(&self, before: &BTreeSet<String>) -> BTreeMap<String, Result<Vitals, String>> {
        let new = self.clients.iter().filter(|(endpoint, _)| !before.contains(*endpoint));
        let clock = &self.clock;
        let asked =
            new.map(|(endpoint, watched)| async move { (endpoint.clone(), vitals(&watched.client, clock).await) });
        join_all(asked).await.into_iter().collect()
    }

    /// The members of each cluster, as one of it knows them.
    async fn lists(&self, answers: &BTreeMap<String, Result<Vitals, String>>) -> BTreeMap<u64, Vec<Member>> {
        let mut lists = BTreeMap::new();
        for (endpoint, vitals) in answers {
            let Ok(vitals) = vitals else { continue };
            let cluster = vitals.status.header.unwrap_or_default().cluster_id;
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
fn put_together(
    mut answers: BTreeMap<String, Result<Vitals, String>>,
    lists: BTreeMap<u64, Vec<Member>>,
    is_given: impl Fn(&str) -> bool,
) -> Vec<Cluster> {
    let mut clusters = Vec::new();
    let listed: BTreeSet<_> =
        lists.values().flatten().flat_map(|member| &member.client_ur_ls).map(|url| address(url).to_owned()).collect();
    let answered: BTreeSet<_> =
        answers.iter().filter(|(_, vitals)| vitals.is_ok()).map(|(endpoint, _)| endpoint.clone()).collect();
    let silent =
        answers.iter().filter_map(|(endpoint, vitals)| Some((endpoint.clone(), vitals.as_ref().err()?.clone())));
    let silent: BTreeMap<_, _> = silent.collect();
    for (id, members) in lists {
        let mut cluster = Cluster { id, members: Vec::new() };
        for member in members {
            let is_its = |(_, vitals): &(&String, &Result<Vitals, String>)| matches!(vitals, Ok(vitals) if vitals.member_id() == member.id);
            let found = answers.iter().find(is_its).map(|(endpoint, _)| endpoint.clone());
            let is_silent = |url: &&String| silent.contains_key(*url);
            let endpoint = found.or_else(|| member.client_ur_ls.iter().find(is_silent).cloned()).unwrap_or_default();
            let vitals = answers.remove(&endpoint).unwrap_or_else(|| {
                if let Some(reason) = silent.get(&endpoint) {
                    return Err(reason.clone());
                }
                let taken = member.client_ur_ls.iter().find(|url| answered.contains(*url));
                let untold = || "it has not told where its clients connect".to_owned();
                Err(taken.map_or_else(untold, |url| format!("{NOT_ITS_OWN} {url}")))
            });
            // The same member may be asked in several places.
            answers.retain(|url, other| match other {
                Ok(other) => other.member_id() != member.id,
                Err(_) => !member.client_ur_ls.contains(url),
            });
            cluster.members.push(Seen { member, endpoint, vitals });
        }
        clusters.push(cluster);
    }
    let is_stray = |endpoint: &String| is_given(endpoint) && !listed.contains(address(endpoint));
    let strays = answers.into_iter().filter(|(endpoint, _)| is_stray(endpoint));
    let strays: Vec<_> =
        strays.map(|(endpoint, vitals)| Seen { member: Member::default(), endpoint, vitals }).collect();
    if !strays.is_empty() {
        clusters.push(Cluster { id: 0, members: strays });
    }
    clusters
}

/// An endpoint may stand without the scheme that its member tells.
fn address(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, address)| address)
}

async fn vitals(client: &Client, clock: &Clock) -> Result<Vitals, String> {
    let asked = async {
        if client.session().token.is_none() {
            client.log_in(client.timeout).await?;
        }
        match client.status().await {
            // It began anew, or forgot him.
            Err(error) if error.says("etcdserver: invalid auth token") => {
                client.log_in(client.timeout).await?;
                client.status().await
            }
            answer => answer,
        }
    };
    let status = tokio::select! {
        status = asked => status.map_err(|error| error.to_string()),
        // That is an answer, too, and waiting would not make it another.
        () = client.refused() => Err("nothing listens there".to_owned()),
    };
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            return Err(certificate_alert(client.remote()).await.or_else(|| client.trouble()).unwrap_or(error));
        }
    };
    let begin = clock.now();
    let (page, at) = (client.page("/metrics").await, clock.now());
    let ahead_seconds =
        page.as_ref().ok().and_then(|page| ahead_seconds(page.headers(), at - begin, clock.unix_millis() / 1000));
    let metrics = page.and_then(|page| match page.status() {
        http::StatusCode::OK => Ok(Scrape::parse(&String::from_utf8_lossy(page.body()))),
        status => Err(format!("/metrics answers {status}")),
    });
    Ok(Vitals { status, at, metrics, ahead_seconds })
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
fn ahead_seconds(headers: &HeaderMap, took: Duration, unix_seconds: u64) -> Option<i64> {
    let date = headers.get(DATE).filter(|_| took < Duration::from_secs(1))?.to_str().ok()?;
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
    fn a_page_that_was_long_on_its_way_says_nothing_of_the_clock() {
        let mut headers = HeaderMap::new();
        headers.insert(DATE, HeaderValue::from_static("Thu, 01 Jan 1970 00:01:40 GMT"));
        let ahead = |took| ahead_seconds(&headers, Duration::from_millis(took), 107);
        assert_eq!([ahead(20), ahead(4000)], [Some(-7), None]);
    }

    #[test]
    fn at_an_address_that_is_everybodys_own_only_one_is_seen() {
        let own = "http://localhost:2379".to_owned();
        let member = |id| Member { id, client_ur_ls: vec![own.clone()], ..Default::default() };
        let vitals = || {
            let header = Some(ResponseHeader { cluster_id: 9, member_id: 2, ..Default::default() });
            let status = StatusResponse { header, ..Default::default() };
            Ok(Vitals { status, at: Duration::ZERO, metrics: Err("none".to_owned()), ahead_seconds: None })
        };
        let answers = BTreeMap::from([("127.0.0.1:2379".to_owned(), vitals()), (own.clone(), vitals())]);
        let lists = BTreeMap::from([(9, [1, 2, 3].map(member).to_vec())]);
        let clusters = put_together(answers, lists, |_| true);
        assert_eq!(clusters.len(), 1, "{clusters:?}");
        let seen = clusters[0].members.iter().map(|seen| seen.vitals.as_ref());
        let seen = seen.map(|vitals| vitals.map(Vitals::member_id).map_err(String::as_str));
        let absent = Err("another member answers at http://localhost:2379");
        assert_eq!(seen.collect::<Vec<_>>(), [absent, Ok(2), absent]);

        let answers = BTreeMap::from([(own.clone(), Err("refused".to_owned()))]);
        let clusters = put_together(answers, BTreeMap::from([(9, vec![member(1), member(2)])]), |_| true);
        let reasons = clusters[0].members.iter().map(|seen| seen.vitals.as_ref().err().map(String::as_str));
        assert_eq!(reasons.collect::<Vec<_>>(), [Some("refused"); 2]);
    }
}
