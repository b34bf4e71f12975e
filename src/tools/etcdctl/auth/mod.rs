//! `etcdctl auth`: enables, disables and reports authentication.

pub(crate) mod role;
pub(crate) mod user;

use kelson_base::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest, AuthUserGrantRoleRequest,
};

use super::client;
use super::print::Output;
use crate::args::{Command, ExitError, Matches, print};

/// The `auth` command.
pub(crate) const AUTH: Command = Command {
    name: "auth",
    usage: "<enable or disable>",
    short: "Enable or disable authentication. Use `etcdctl auth --help` to see subcommands",
    long: "Enable or disable authentication",
    group: super::GROUP_AUTH,
    commands: &[
        &Command {
            name: "enable",
            short: "Enables authentication",
            run: Some(|matches| Box::pin(enable(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "disable",
            short: "Disables authentication",
            run: Some(|matches| Box::pin(disable(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "status",
            short: "Returns authentication status",
            run: Some(|matches| Box::pin(status(matches))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const ROOT: &str = "root";
const ROOT_WITHOUT_ROLE: &str = "etcdserver: root user does not have root role";

fn require_no_args(matches: &Matches, name: &str) -> Result<(), ExitError> {
    match matches.args.is_empty() {
        true => Ok(()),
        false => Err(ExitError::args(format!("auth {name} command does not accept any arguments"))),
    }
}

async fn enable(matches: Matches) -> Result<(), ExitError> {
    require_no_args(&matches, "enable")?;
    let (client, _) = client::open(&matches).await?;
    let enable = async || {
        client.call_once(async |session| session.auth().auth_enable(session.request(AuthEnableRequest {})).await).await
    };
    match enable().await {
        Err(error) if error.has_message(ROOT_WITHOUT_ROLE) => {
            let role = AuthRoleAddRequest { name: ROOT.into() };
            client.call_once(async |session| session.auth().role_add(session.request(role.clone())).await).await?;
            let grant = AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
            client
                .call_once(async |session| session.auth().user_grant_role(session.request(grant.clone())).await)
                .await?;
            enable().await?;
        }
        result => drop(result?),
    }
    print("Authentication Enabled\n")
}

async fn disable(matches: Matches) -> Result<(), ExitError> {
    require_no_args(&matches, "disable")?;
    let (client, _) = client::open(&matches).await?;
    client.call_once(async |session| session.auth().auth_disable(session.request(AuthDisableRequest {})).await).await?;
    print("Authentication Disabled\n")
}

async fn status(matches: Matches) -> Result<(), ExitError> {
    require_no_args(&matches, "status")?;
    let (client, printer) = client::open(&matches).await?;
    let response = client
        .call_once(async |session| session.auth().auth_status(session.request(AuthStatusRequest {})).await)
        .await?;
    let simple = |text: &mut Output| {
        text.line(format!("Authentication Status: {}", response.enabled));
        text.line(format!("AuthRevision: {}", response.auth_revision));
    };
    printer.print("AuthStatusResponse", &response, simple, None)
}
