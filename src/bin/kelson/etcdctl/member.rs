//! `member …`.

use kelson::config::Url;
use kelson::proto::etcdserverpb::{
    Member, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, ResponseHeader,
};
use prost::Message;

use super::client::{self, Client, Settings};
use super::print::{Format, Printer, Text};
use super::refresh::{self, Sheet, WATCH};
use super::{get, json};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Given, number, print, switch, text};
use crate::table::table;

/// `member`.
pub const MEMBER: Command = Command {
    name: "member",
    short: "Membership related commands. Use `etcdctl member --help` to see subcommands",
    long: "Membership related commands",
    group: super::MAINTENANCE,
    commands: &[
        &Command {
            name: "add",
            usage: "<memberName> [options]",
            short: "Adds a member into the cluster",
            flags: &[
                text("peer-urls", "", "comma separated peer URLs for the new member."),
                switch("learner", "indicates if the new member is raft learner"),
            ],
            run: Some(|given| Box::pin(add(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "remove",
            usage: "<memberID>",
            short: "Removes a member from the cluster",
            run: Some(|given| Box::pin(remove(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "update",
            usage: "<memberID> [options]",
            short: "Updates a member in the cluster",
            flags: &[text("peer-urls", "", "comma separated peer URLs for the updated member.")],
            run: Some(|given| Box::pin(update(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "list",
            short: "Lists all members in the cluster",
            long: "When --write-out is set to simple, this command prints out comma-separated member lists for each \
                   endpoint.\nThe items in the lists are ID, Status, Name, Peer Addrs, Client Addrs, Is Learner.\n",
            flags: &[text("consistency", "l", "Linearizable(l) or Serializable(s)"), WATCH],
            run: Some(|given| Box::pin(refresh::run(given, list, look))),
            ..Command::EMPTY
        },
        &Command {
            name: "promote",
            usage: "<memberID>",
            short: "Promotes a non-voting member in the cluster",
            long: "Promotes a non-voting learner member to a voting one in the cluster.\n",
            run: Some(|given| Box::pin(promote(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

async fn add(given: Given) -> Result<(), ExitError> {
    let name = match &given.args[..] {
        [] => return Err(ExitError::args("member name not provided")),
        [name] => String::from_utf8_lossy(name).into_owned(),
        args => {
            let args = args.iter().map(|arg| String::from_utf8_lossy(arg));
            let urls = args.filter(|arg| arg.to_lowercase().starts_with("http"));
            let meant = urls.map(|url| format!(", did you mean --peer-urls={url}"));
            return Err(ExitError::args(format!("too many arguments{}", meant.collect::<String>())));
        }
    };
    let peer_urls = peer_urls(&given)?;
    let (client, printer) = client::open(&given).await?;
    let request = MemberAddRequest { peer_ur_ls: peer_urls, is_learner: given.is_on("learner") };
    let answer = client.once(async |session| session.cluster().member_add(session.ask(request.clone())).await).await?;
    let member = answer.member.clone().unwrap_or_default();
    let simple = |text: &mut Text| {
        let learner = if member.is_learner { "as learner " } else { "" };
        let cluster = answer.header.unwrap_or_default().cluster_id;
        text.line(format!("Member {:16x} added {learner}to cluster {cluster:16x}\n", member.id));
        let url = |one: &Member, url: &String| format!("{}={url}", if one.id == member.id { &name } else { &one.name });
        let cluster: Vec<_> =
            answer.members.iter().flat_map(|one| one.peer_ur_ls.iter().map(move |address| url(one, address))).collect();
        text.line(format!("ETCD_NAME={}", quote(&name)));
        text.line(format!("ETCD_INITIAL_CLUSTER={}", quote(cluster.join(","))));
        text.line(format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={}", quote(given.text("peer-urls"))));
        text.line("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    };
    let shown =
        Changed { name: "MemberAddResponse", header: answer.header, member: Some(&member), all: &answer.members };
    shown.show(&printer, &answer, simple)
}

async fn remove(given: Given) -> Result<(), ExitError> {
    let id = member_id(&given)?;
    let (client, printer) = client::open(&given).await?;
    let request = MemberRemoveRequest { id };
    let answer = client.once(async |session| session.cluster().member_remove(session.ask(request)).await).await?;
    let shown = Changed { name: "MemberRemoveResponse", header: answer.header, member: None, all: &answer.members };
    shown.show(&printer, &answer, |text| text.line(shown.told(id, "removed from")))
}

async fn update(given: Given) -> Result<(), ExitError> {
    let id = member_id(&given)?;
    let request = MemberUpdateRequest { id, peer_ur_ls: peer_urls(&given)? };
    let (client, printer) = client::open(&given).await?;
    let answer =
        client.once(async |session| session.cluster().member_update(session.ask(request.clone())).await).await?;
    let shown = Changed { name: "MemberUpdateResponse", header: answer.header, member: None, all: &answer.members };
    shown.show(&printer, &answer, |text| text.line(shown.told(id, "updated in")))
}

async fn promote(given: Given) -> Result<(), ExitError> {
    let id = member_id(&given)?;
    let (client, printer) = client::open(&given).await?;
    let request = MemberPromoteRequest { id };
    let answer = client.once(async |session| session.cluster().member_promote(session.ask(request)).await).await?;
    let shown = Changed { name: "MemberPromoteResponse", header: answer.header, member: None, all: &answer.members };
    shown.show(&printer, &answer, |text| text.line(shown.told(id, "promoted in")))
}

async fn list(given: Given) -> Result<(), ExitError> {
    let linearizable = !get::is_serializable(&given)?;
    let (client, printer) = client::open(&given).await?;
    let answer = client.members(linearizable).await?;
    let rows: Vec<_> = answer.members.iter().map(row).collect();
    let mut text = Text::default();
    match printer.format {
        Format::Simple => rows.iter().for_each(|row| text.line(row.join(", "))),
        Format::Table => text.add(table(&TITLES, &rows)),
        Format::Fields => {
            printer.header(&mut text, answer.header.as_ref());
            for member in &answer.members {
                text.field("ID", printer.id(member.id));
                text.field("Name", quote(&member.name));
                member.peer_ur_ls.iter().for_each(|url| text.field("PeerURL", quote(url)));
                member.client_ur_ls.iter().for_each(|url| text.field("ClientURL", quote(url)));
                text.field("IsLearner", member.is_learner);
                text.line("");
            }
        }
        Format::Json | Format::Protobuf => {
            let all = &answer.members;
            let shown = Changed { name: "MemberListResponse", header: answer.header, member: None, all };
            return shown.show(&printer, &answer, |_| {});
        }
    }
    print(text.0)
}

async fn look(settings: &Settings) -> Result<Sheet, ExitError> {
    let linearizable = !get::is_serializable(&settings.given)?;
    let ask = async |client: &Client| client.members(linearizable).await;
    let answer = refresh::ask(settings, &settings.endpoints, ask).await?;
    Ok(Sheet::new(&TITLES, answer.members.iter().map(row)))
}

const TITLES: [&str; 6] = ["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];

fn row(member: &Member) -> Vec<String> {
    vec![
        format!("{:x}", member.id),
        if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

/// The members after a change.
struct Changed<'a> {
    /// The answer's type.
    name: &'a str,
    header: Option<ResponseHeader>,
    /// The new one.
    member: Option<&'a Member>,
    all: &'a [Member],
}

impl Changed<'_> {
    fn told(&self, id: u64, change: &str) -> String {
        format!("Member {id:16x} {change} cluster {:16x}", self.header.unwrap_or_default().cluster_id)
    }

    fn show<M: Message>(&self, printer: &Printer, answer: &M, simple: impl FnOnce(&mut Text)) -> Result<(), ExitError> {
        if (printer.format, printer.hex) == (Format::Json, true) {
            return print(self.in_hex() + "\n");
        }
        printer.show(self.name, answer, simple, None)
    }

    /// JSON with ids as they are written elsewhere.
    fn in_hex(&self) -> String {
        let header = self.header.unwrap_or_default();
        let id = |id: u64| format!("\"{id:x}\"");
        let with = |name, id, rest: String| {
            let rest = rest.trim_start_matches('{');
            let comma = if rest == "}" { "" } else { "," };
            format!("{{\"{name}\":{id}{comma}{rest}")
        };
        let rest = ResponseHeader { cluster_id: 0, member_id: 0, ..header };
        let rest = with("member_id", id(header.member_id), json::message("etcdserverpb.ResponseHeader", &rest));
        let mut fields = vec![("header", with("cluster_id", id(header.cluster_id), rest))];
        let member = |member: &Member| {
            let rest = json::message("etcdserverpb.Member", &Member { id: 0, ..member.clone() });
            with("ID", id(member.id), rest)
        };
        fields.extend(self.member.map(|new| ("member", member(new))));
        fields.push(("members", json::list(self.all.iter().map(member))));
        json::object(&fields)
    }
}

fn peer_urls(given: &Given) -> Result<Vec<String>, ExitError> {
    match given.text("peer-urls") {
        "" => Err(ExitError::args("member peer urls not provided")),
        // The members would take anything, and etcd's end when they apply it.
        urls => urls.split(',').map(|url| checked(url).map_err(ExitError::error)).collect(),
    }
}

fn checked(url: &str) -> Result<String, String> {
    Url::parse(url)?;
    if url.starts_with("http") && url.ends_with('/') {
        return Err(format!("URL must not contain a path: {url}"));
    }
    Ok(url.to_owned())
}

fn member_id(given: &Given) -> Result<u64, ExitError> {
    let [id] = &given.args[..] else { return Err(ExitError::args("member ID is not provided")) };
    let id = number::uint(&String::from_utf8_lossy(id), 16);
    id.map_err(|error| ExitError::args(format!("bad member ID arg ({error}), expecting ID in Hex")))
}
