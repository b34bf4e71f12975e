//! `alarm`, `defrag`, `move-leader`, `downgrade` and `snapshot`: what operators ask of members.

use kelson::config::go_parse::go_duration;
use kelson::internal::base::clock::Clock;
use kelson::internal::storage::fs::RealDisk;
use kelson::proto::etcdserverpb::alarm_request::AlarmAction;
use kelson::proto::etcdserverpb::downgrade_request::DowngradeAction;
use kelson::proto::etcdserverpb::{AlarmMember, AlarmRequest, DefragmentRequest, DowngradeRequest, MoveLeaderRequest};

use super::client::{self, Client, Settings};
use super::endpoint::CLUSTER;
use super::print::Text;
use super::refresh::{self, Sheet, WATCH};
use crate::args::{Command, ExitError, Given, exit, note, number, print};
use crate::client::session::{Access, Session, Source};
use crate::cmd::snapshot;

/// `alarm`.
pub const ALARM: Command = Command {
    name: "alarm",
    short: "Alarm related commands. Use `etcdctl alarm --help` to see subcommands",
    long: "Alarm related commands",
    group: super::MAINTENANCE,
    commands: &[
        &Command {
            name: "disarm",
            short: "Disarms all alarms",
            run: Some(|given| Box::pin(alarms(given, "disarm", true))),
            ..Command::EMPTY
        },
        &Command {
            name: "list",
            short: "Lists all alarms",
            flags: &[WATCH],
            run: Some(|given| Box::pin(refresh::run(given, async |given| alarms(given, "list", false).await, look))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// `defrag`.
pub const DEFRAG: Command = Command {
    name: "defrag",
    short: "Defragments the storage of the etcd members with given endpoints",
    group: super::MAINTENANCE,
    inherited: &[CLUSTER],
    run: Some(|given| Box::pin(defrag(given))),
    ..Command::EMPTY
};

/// `move-leader`.
pub const MOVE_LEADER: Command = Command {
    name: "move-leader",
    usage: "<transferee-member-id>",
    short: "Transfers leadership to another etcd cluster member.",
    group: super::MAINTENANCE,
    run: Some(|given| Box::pin(move_leader(given))),
    ..Command::EMPTY
};

/// `downgrade`.
pub const DOWNGRADE: Command = Command {
    name: "downgrade",
    usage: "<TARGET_VERSION>",
    short: "Downgrade related commands. Use `etcdctl downgrade --help` to see subcommands",
    long: "Downgrade related commands",
    group: super::MAINTENANCE,
    commands: &[
        &Command {
            name: "validate",
            usage: "<TARGET_VERSION>",
            short: "Validate downgrade capability before starting downgrade",
            run: Some(|given| Box::pin(downgrade(given, DowngradeAction::Validate))),
            ..Command::EMPTY
        },
        &Command {
            name: "enable",
            usage: "<TARGET_VERSION>",
            short: "Start a downgrade action to cluster",
            run: Some(|given| Box::pin(downgrade(given, DowngradeAction::Enable))),
            ..Command::EMPTY
        },
        &Command {
            name: "cancel",
            short: "Cancel the ongoing downgrade action to cluster",
            run: Some(|given| Box::pin(downgrade(given, DowngradeAction::Cancel))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const SNAPSHOT_EXAMPLES: &str = "  # Save snapshot to a given file
  etcdctl snapshot save /backup/etcd-snapshot.db
  
  # Get snapshot from given address and save it to file
  etcdctl snapshot save --endpoints=127.0.0.1:3000 /backup/etcd-snapshot.db
  
  # Get snapshot from given address with certificates
  etcdctl --endpoints=https://127.0.0.1:2379 --cacert=/etc/etcd/ca.crt --cert=/etc/etcd/etcd.crt --key=/etc/etcd/etcd.key snapshot save /backup/etcd-snapshot.db
  
  # Get snapshot with certain user and password
  etcdctl --user=root --password=password123 snapshot save /backup/etcd-snapshot.db
  
  # Get snapshot from given address with timeout
  etcdctl --endpoints=https://127.0.0.1:2379 --dial-timeout=20s snapshot save /backup/etcd-snapshot.db
  
  # Save snapshot with desirable time format
  etcdctl snapshot save /mnt/backup/etcd/backup_$(date +%Y%m%d_%H%M%S).db";

/// `snapshot`.
pub const SNAPSHOT: Command = Command {
    name: "snapshot",
    short: "Manages etcd node snapshots",
    example: SNAPSHOT_EXAMPLES,
    group: super::MAINTENANCE,
    commands: &[&Command {
        name: "save",
        usage: "<filename>",
        short: "Stores an etcd node backend snapshot to a given file",
        example: SNAPSHOT_EXAMPLES,
        run: Some(|given| Box::pin(save(given))),
        ..Command::EMPTY
    }],
    ..Command::EMPTY
};

async fn alarms(given: Given, name: &str, is_disarmed: bool) -> Result<(), ExitError> {
    if !given.args.is_empty() {
        return Err(ExitError::args(format!("alarm {name} command accepts no arguments")));
    }
    let (client, printer) = client::open(&given).await?;
    let ask = async |action: AlarmAction, AlarmMember { member_id, alarm }| {
        let request = AlarmRequest { action: action.into(), member_id, alarm };
        client.repeat(async |session| session.maintenance().alarm(session.ask(request)).await).await
    };
    let mut answer = ask(AlarmAction::Get, AlarmMember::default()).await?;
    if is_disarmed {
        // Of several answers none has the header.
        for alarm in std::mem::take(&mut answer).alarms {
            answer.alarms.extend(ask(AlarmAction::Deactivate, alarm).await?.alarms);
        }
    }
    let simple = |text: &mut Text| {
        for alarm in &answer.alarms {
            text.line(format!("memberID:{} alarm:{}", alarm.member_id, alarm.alarm().as_str_name()));
        }
    };
    let fields = |text: &mut Text| {
        printer.header(text, answer.header.as_ref());
        for alarm in &answer.alarms {
            text.field("MemberID", printer.id(alarm.member_id));
            text.field("AlarmType", alarm.alarm().as_str_name());
            text.line("");
        }
    };
    printer.show("AlarmResponse", &answer, simple, Some(&fields))
}

async fn look(settings: &Settings) -> Result<Sheet, ExitError> {
    let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
    let ask = async |client: &Client| {
        client.repeat(async |session| session.maintenance().alarm(session.ask(request)).await).await
    };
    let answer = refresh::ask(settings, &settings.endpoints, ask).await?;
    let row = |one: &AlarmMember| vec![format!("{:x}", one.member_id), one.alarm().as_str_name().to_owned()];
    Ok(Sheet::new(&["member", "alarm"], answer.alarms.iter().map(row)))
}

async fn save(given: Given) -> Result<(), ExitError> {
    let [file] = &given.args[..] else {
        return Err(ExitError::args("snapshot save expects one argument <filename>"));
    };
    let file = String::from_utf8_lossy(file);
    let settings = Settings::new(&given).await?;
    let interrupted = |reason: String| ExitError::new(exit::INTERRUPTED, reason);
    let [endpoint] = &settings.endpoints[..] else {
        let endpoints = settings.endpoints.join(" ");
        let reason = format!("snapshot must be requested to one selected node, not multiple [{endpoints}]");
        return Err(interrupted(reason));
    };
    let given = &settings.given;
    let timeout = given.is_given("command-timeout").then(|| given.duration("command-timeout"));
    let source = Source::with(Access::clone(&settings.access), endpoint, timeout).map_err(interrupted)?;
    print(snapshot::save::save(&source, &RealDisk, &file).await.map_err(interrupted)?)
}

async fn defrag(given: Given) -> Result<(), ExitError> {
    let settings = Settings::new(&given).await?;
    let mut has_failed = false;
    for endpoint in settings.each().await? {
        let client = settings.client(std::slice::from_ref(&endpoint)).await?;
        let clock = Clock::system();
        let ask = async |session: Session| session.maintenance().defragment(session.ask(DefragmentRequest {})).await;
        let answer = client.once(ask).await;
        let took = go_duration(clock.now());
        match answer {
            Ok(_) => print(format!("Finished defragmenting etcd member[{endpoint}]. took {took}\n"))?,
            Err(error) => {
                has_failed = true;
                note(&format!("Failed to defragment etcd member[{endpoint}]. took {took}. ({error})"));
            }
        }
    }
    if has_failed { Err(ExitError::silent(exit::ERROR)) } else { Ok(()) }
}

async fn move_leader(given: Given) -> Result<(), ExitError> {
    let [target] = &given.args[..] else { return Err(ExitError::args("move-leader command needs 1 argument")) };
    let target = number::uint(&String::from_utf8_lossy(target), 16).map_err(ExitError::args)?;
    let settings = Settings::new(&given).await?;
    for endpoint in &settings.endpoints {
        let client = settings.client(std::slice::from_ref(endpoint)).await?;
        let status = client.status().await?;
        let leader = status.leader;
        if status.header.unwrap_or_default().member_id != leader {
            continue;
        }
        let request = MoveLeaderRequest { target_id: target };
        let answer =
            client.repeat(async |session| session.maintenance().move_leader(session.ask(request)).await).await?;
        let simple = |text: &mut Text| {
            text.line(format!("Leadership transferred from {leader:x} to {target:x}"));
        };
        return settings.printer.show("MoveLeaderResponse", &answer, simple, None);
    }
    Err(ExitError::args(format!("no leader endpoint given at [{}]", settings.endpoints.join(" "))))
}

async fn downgrade(given: Given, action: DowngradeAction) -> Result<(), ExitError> {
    let version = match &given.args[..] {
        _ if action == DowngradeAction::Cancel => String::new(),
        [] => return Err(ExitError::args("TARGET_VERSION not provided")),
        [version] if version.is_empty() => return Err(ExitError::args("target version not provided")),
        [version] => String::from_utf8_lossy(version).into_owned(),
        _ => return Err(ExitError::args("too many arguments")),
    };
    let (client, printer) = client::open(&given).await?;
    let request = DowngradeRequest { action: action.into(), version };
    let answer =
        client.once(async |session| session.maintenance().downgrade(session.ask(request.clone())).await).await?;
    let name = action.as_str_name().to_lowercase();
    let simple = |text: &mut Text| {
        text.line(format!("Downgrade {name} success, cluster version {}", answer.version));
    };
    printer.show("DowngradeResponse", &answer, simple, None)
}
