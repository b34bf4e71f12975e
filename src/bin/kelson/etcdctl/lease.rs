//! `lease …`.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kelson::internal::base::clock::Clock;
use kelson::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, ResponseHeader,
};
use tonic::Status;

use super::client::{self, Client, Error, Settings};
use super::json;
use super::print::{Format, Printer, Text};
use super::refresh::{self, Sheet, WATCH};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Given, exit, note, number, print, switch};
use crate::client::session::Session;

/// `lease`.
pub const LEASE: Command = Command {
    name: "lease",
    short: "Lease related commands. Use `etcdctl lease --help` to see subcommands",
    long: "Lease related commands",
    group: super::KEYS,
    commands: &[
        &Command {
            name: "grant",
            usage: "<ttl>",
            short: "Creates leases",
            run: Some(|given| Box::pin(grant(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "revoke",
            usage: "<leaseID>",
            short: "Revokes leases",
            run: Some(|given| Box::pin(revoke(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "timetolive",
            usage: "<leaseID> [options]",
            short: "Get lease information",
            flags: &[switch("keys", "Get keys attached to this lease")],
            run: Some(|given| Box::pin(time_to_live(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "list",
            short: "List all active leases",
            flags: &[WATCH],
            run: Some(|given| Box::pin(refresh::run(given, list, look))),
            ..Command::EMPTY
        },
        &Command {
            name: "keep-alive",
            usage: "[options] <leaseID>",
            short: "Keeps leases alive (renew)",
            flags: &[switch("once", "Resets the keep-alive time to its original value and cobrautl.Exits immediately")],
            run: Some(|given| Box::pin(keep_alive(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// A lease is renewed after this part of its time, and not more often than this.
const RENEWALS_PER_TTL: u32 = 3;
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(500);

async fn grant(given: Given) -> Result<(), ExitError> {
    let [ttl] = &given.args[..] else { return Err(ExitError::args("lease grant command needs TTL argument")) };
    let ttl = number::int(&String::from_utf8_lossy(ttl), 10);
    let ttl = ttl.map_err(|error| ExitError::args(format!("bad TTL ({error})")))?;
    let (client, printer) = client::open(&given).await?;
    let request = LeaseGrantRequest { ttl, id: 0 };
    let answer = client.repeat(async |session| session.lease().lease_grant(session.ask(request)).await).await;
    let answer = answer.map_err(|error| ExitError::error(format!("failed to grant lease ({error})")))?;
    let (id, ttl) = (answer.id, answer.ttl);
    let in_json = || vec![("ID", id.to_string()), ("TTL", ttl.to_string()), ("Error", json::string(&answer.error))];
    show(&printer, answer.header, in_json, |text| match printer.format {
        Format::Simple => text.line(format!("lease {id:016x} granted with TTL({ttl}s)")),
        _ => {
            text.field("ID", printer.lease(id));
            text.field("TTL", ttl);
        }
    })
}

async fn revoke(given: Given) -> Result<(), ExitError> {
    let [id] = &given.args[..] else { return Err(ExitError::args("lease revoke command needs 1 argument")) };
    let id = lease_id(id)?;
    let (client, printer) = client::open(&given).await?;
    let request = LeaseRevokeRequest { id };
    let answer = client.repeat(async |session| session.lease().lease_revoke(session.ask(request)).await).await;
    let answer = answer.map_err(|error| ExitError::error(format!("failed to revoke lease ({error})")))?;
    let fields = |text: &mut Text| printer.header(text, answer.header.as_ref());
    let simple = |text: &mut Text| text.line(format!("lease {id:016x} revoked"));
    printer.show("LeaseRevokeResponse", &answer, simple, Some(&fields))
}

async fn time_to_live(given: Given) -> Result<(), ExitError> {
    let [id] = &given.args[..] else {
        return Err(ExitError::args("lease timetolive command needs lease ID as argument"));
    };
    let keys = given.is_on("keys");
    let request = LeaseTimeToLiveRequest { id: lease_id(id)?, keys };
    let (client, printer) = client::open_patiently(&given).await?;
    let answer = client.repeat(async |session| session.lease().lease_time_to_live(session.ask(request)).await).await;
    let answer = answer.map_err(unreachable)?;
    let (id, ttl, granted) = (answer.id, answer.ttl, answer.granted_ttl);
    let in_json = || {
        let keys = answer.keys.iter().map(|key| format!("\"{}\"", STANDARD.encode(key)));
        let keys = if answer.keys.is_empty() { "null".to_owned() } else { json::list(keys) };
        vec![("id", id.to_string()), ("ttl", ttl.to_string()), ("granted-ttl", granted.to_string()), ("keys", keys)]
    };
    show(&printer, answer.header, in_json, |text| match printer.format {
        Format::Simple if granted == 0 && ttl == -1 => text.line(format!("lease {id:016x} already expired")),
        Format::Simple => {
            text.add(format!("lease {id:016x} granted with TTL({granted}s), remaining({ttl}s)"));
            if keys {
                text.add(", attached keys([");
                text.add(answer.keys.join(&b' '));
                text.add("])");
            }
            text.line("");
        }
        _ => {
            text.field("ID", printer.lease(id));
            text.field("TTL", ttl);
            text.field("GrantedTTL", granted);
            answer.keys.iter().for_each(|key| text.field("Key", quote(key)));
        }
    })
}

async fn list(given: Given) -> Result<(), ExitError> {
    let (client, printer) = client::open_patiently(&given).await?;
    let answer = leases(&client).await.map_err(unreachable)?;
    let in_json = || {
        let leases = answer.leases.iter().map(|lease| json::object(&[("id", lease.id.to_string())]));
        vec![("leases", json::list(leases))]
    };
    show(&printer, answer.header, in_json, |text| match printer.format {
        Format::Simple => {
            text.line(format!("found {} leases", answer.leases.len()));
            answer.leases.iter().for_each(|lease| text.line(format!("{:016x}", lease.id)));
        }
        _ => answer.leases.iter().for_each(|lease| text.field("ID", printer.lease(lease.id))),
    })
}

async fn leases(client: &Client) -> Result<LeaseLeasesResponse, Error> {
    let request = LeaseLeasesRequest {};
    client.repeat(async |session| session.lease().lease_leases(session.ask(request)).await).await
}

async fn look(settings: &Settings) -> Result<Sheet, ExitError> {
    let answer = refresh::ask(settings, &settings.endpoints, leases).await?;
    Ok(Sheet::new(&["lease"], answer.leases.iter().map(|lease| vec![format!("{:016x}", lease.id)])))
}

async fn keep_alive(given: Given) -> Result<(), ExitError> {
    let [id] = &given.args[..] else {
        return Err(ExitError::args("lease keep-alive command needs lease ID as argument"));
    };
    let id = lease_id(id)?;
    let (client, printer) = client::open(&given).await?;
    if given.is_on("once") {
        let renewed = client.persist(async |session| renew(session, id).await).await;
        return show_renewal(&printer, &renewed.map_err(unreachable)?);
    }
    keep(&client, id, client.first_renewal_timeout(), |answer| show_renewal(&printer, answer)).await?;
    if printer.format == Format::Simple { print(format!("lease {id:016x} expired or revoked.\n")) } else { Ok(()) }
}

/// Renews a lease until there is none any more, and tells of each time. It `lasts` for so long before it is first renewed.
pub async fn keep(
    client: &Client,
    id: i64,
    lasts: Duration,
    mut tell: impl FnMut(&LeaseKeepAliveResponse) -> Result<(), ExitError>,
) -> Result<(), ExitError> {
    let clock = Clock::system();
    let mut ends = clock.now() + lasts;
    loop {
        // Several may be asked, one after the other, and its time begins anew when one of them is.
        let renewed = client.persist(async |session| {
            let asked = clock.now();
            renew(session, id).await.map(|answer| answer.map(|answer| (asked, answer)))
        });
        match tokio::time::timeout(ends.saturating_sub(clock.now()), renewed).await {
            // Nobody has renewed it for its whole time: what hung on it may be somebody else's.
            Err(_) => {
                if let Some(trouble) = client.trouble() {
                    note(&format!("Warning: {trouble}"));
                }
                return Ok(());
            }
            Ok(Ok((asked, answer))) => {
                ends = asked + Duration::from_secs(answer.ttl.unsigned_abs());
                tell(&answer)?;
                tokio::time::sleep(renewal_interval(answer.ttl)).await;
            }
            Ok(Err(error)) if error.says(NOT_FOUND) => return Ok(()),
            Ok(Err(error)) => return Err(unreachable(error)),
        }
    }
}

/// What members say of a lease that has ended.
pub const NOT_FOUND: &str = "etcdserver: requested lease not found";

/// How long a lease with so many seconds can wait.
fn renewal_interval(ttl: i64) -> Duration {
    let ttl = Duration::from_secs(ttl.max(0).unsigned_abs());
    (ttl / RENEWALS_PER_TTL).max(RENEWAL_INTERVAL_MIN)
}

/// Gives a lease its whole time again.
async fn renew(session: Session, id: i64) -> Result<tonic::Response<LeaseKeepAliveResponse>, Status> {
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut answers = session.lease().lease_keep_alive(session.ask(requests)).await?.into_inner();
    match answers.message().await? {
        Some(answer) if answer.ttl <= 0 => Err(Status::not_found(NOT_FOUND)),
        Some(answer) => Ok(tonic::Response::new(answer)),
        None => Err(Status::unavailable("the stream ended")),
    }
}

fn show_renewal(printer: &Printer, answer: &LeaseKeepAliveResponse) -> Result<(), ExitError> {
    let (id, ttl) = (answer.id, answer.ttl);
    let in_json = || vec![("ID", id.to_string()), ("TTL", ttl.to_string())];
    show(printer, answer.header, in_json, |text| match printer.format {
        Format::Simple => text.line(format!("lease {id:016x} keepalived with TTL({ttl})")),
        _ => {
            text.field("ID", printer.lease(id));
            text.field("TTL", ttl);
        }
    })
}

/// Go's client has types of its own for leases: in JSON what is in the header stands beside what they have, and as
/// protobuf there is nothing but the header.
fn show(
    printer: &Printer,
    header: Option<ResponseHeader>,
    in_json: impl FnOnce() -> Vec<(&'static str, String)>,
    in_text: impl FnOnce(&mut Text),
) -> Result<(), ExitError> {
    let header = header.unwrap_or_default();
    match printer.format {
        Format::Json => {
            let (header, rest) = (json::message("etcdserverpb.ResponseHeader", &header), json::object(&in_json()));
            print(format!("{},{}\n", header.trim_end_matches('}'), &rest[1..]))
        }
        Format::Simple | Format::Fields => {
            let mut text = Text::default();
            if printer.format == Format::Fields {
                printer.header(&mut text, Some(&header));
            }
            in_text(&mut text);
            print(text.0)
        }
        Format::Protobuf | Format::Table => printer.show("ResponseHeader", &header, |_| {}, None),
    }
}

fn unreachable(error: Error) -> ExitError {
    ExitError::new(exit::CONNECTION, error)
}

fn lease_id(arg: &[u8]) -> Result<i64, ExitError> {
    let id = number::int(&String::from_utf8_lossy(arg), 16);
    id.map_err(|error| ExitError::args(format!("bad lease ID arg ({error}), expecting ID in Hex")))
}
