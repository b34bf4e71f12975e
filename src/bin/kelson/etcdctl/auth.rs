//! `auth …`: whether there are users at all.

use kelson::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest, AuthUserGrantRoleRequest,
};

use super::client;
use super::print::Text;
use crate::args::{Command, ExitError, Given, print};

/// `auth`.
pub const AUTH: Command = Command {
    name: "auth",
    usage: "<enable or disable>",
    short: "Enable or disable authentication. Use `etcdctl auth --help` to see subcommands",
    long: "Enable or disable authentication",
    group: super::USERS,
    commands: &[
        &Command {
            name: "enable",
            short: "Enables authentication",
            run: Some(|given| Box::pin(enable(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "disable",
            short: "Disables authentication",
            run: Some(|given| Box::pin(disable(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "status",
            short: "Returns authentication status",
            run: Some(|given| Box::pin(status(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const ROOT: &str = "root";
const ROOT_WITHOUT_ROLE: &str = "etcdserver: root user does not have root role";

fn no_arguments(given: &Given, name: &str) -> Result<(), ExitError> {
    match given.args.is_empty() {
        true => Ok(()),
        false => Err(ExitError::args(format!("auth {name} command does not accept any arguments"))),
    }
}

async fn enable(given: Given) -> Result<(), ExitError> {
    no_arguments(&given, "enable")?;
    let (client, _) = client::open(&given).await?;
    let enable =
        async || client.once(async |session| session.auth().auth_enable(session.ask(AuthEnableRequest {})).await).await;
    match enable().await {
        Err(error) if error.says(ROOT_WITHOUT_ROLE) => {
            let role = AuthRoleAddRequest { name: ROOT.into() };
            client.once(async |session| session.auth().role_add(session.ask(role.clone())).await).await?;
            let grant = AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
            client.once(async |session| session.auth().user_grant_role(session.ask(grant.clone())).await).await?;
            enable().await?;
        }
        enabled => drop(enabled?),
    }
    print("Authentication Enabled\n")
}

async fn disable(given: Given) -> Result<(), ExitError> {
    no_arguments(&given, "disable")?;
    let (client, _) = client::open(&given).await?;
    client.once(async |session| session.auth().auth_disable(session.ask(AuthDisableRequest {})).await).await?;
    print("Authentication Disabled\n")
}

async fn status(given: Given) -> Result<(), ExitError> {
    no_arguments(&given, "status")?;
    let (client, printer) = client::open(&given).await?;
    let answer =
        client.once(async |session| session.auth().auth_status(session.ask(AuthStatusRequest {})).await).await?;
    let simple = |text: &mut Text| {
        text.line(format!("Authentication Status: {}", answer.enabled));
        text.line(format!("AuthRevision: {}", answer.auth_revision));
    };
    printer.show("AuthStatusResponse", &answer, simple, None)
}
