//! `etcdctl user`: manages users, their passwords and their roles.

use std::io::{self, stdin, stdout};

use kelson_base::proto::authpb::UserAddOptions;
use kelson_base::proto::etcdserverpb::{
    AuthRoleGetRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use super::role;
use crate::args::{Command, ExitError, Matches, print, switch, text};
use crate::connect::flags::prompt_for_password;
use crate::etcdctl::client;
use crate::etcdctl::print::Output;

/// The `user` command.
pub(crate) const USER: Command = Command {
    name: "user",
    short: "User related commands. Use `etcdctl user --help` to see subcommands",
    long: "User related commands",
    group: crate::etcdctl::GROUP_AUTH,
    commands: &[
        &Command {
            name: "add",
            usage: "<user name or user:password> [options]",
            short: "Adds a new user",
            flags: &[
                switch("interactive", "Read password from stdin instead of interactive terminal").default_true(),
                text("new-user-password", "", "Supply password from the command line flag"),
                switch("no-password", "Create a user without password (CN based auth only)"),
            ],
            run: Some(|matches| Box::pin(add(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "delete",
            usage: "<user name>",
            short: "Deletes a user",
            run: Some(|matches| Box::pin(delete(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "get",
            usage: "<user name> [options]",
            short: "Gets detailed information of a user",
            flags: &[switch("detail", "Show permissions of roles granted to the user")],
            run: Some(|matches| Box::pin(get(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "list",
            short: "Lists all users",
            run: Some(|matches| Box::pin(list(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "passwd",
            usage: "<user name> [options]",
            short: "Changes password of user",
            flags: &[switch("interactive", "If true, read password from stdin instead of interactive terminal")
                .default_true()],
            run: Some(|matches| Box::pin(change_password(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "grant-role",
            usage: "<user name> <role name>",
            short: "Grants a role to a user",
            run: Some(|matches| Box::pin(grant(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "revoke-role",
            usage: "<user name> <role name>",
            short: "Revokes a role from a user",
            run: Some(|matches| Box::pin(revoke(matches))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

async fn add(matches: Matches) -> Result<(), ExitError> {
    let [name] = matches.exact_args("user add command requires user name as its argument")?;
    let no_password = matches.is_on("no-password");
    let (name, password) = match (matches.text("new-user-password"), name.split_once(':')) {
        _ if no_password => (name, String::new()),
        ("", Some(("", _))) => return Err(ExitError::args("empty user name is not allowed")),
        ("", Some((name, password))) => (name.to_owned(), password.to_owned()),
        ("", None) => {
            let password = read_password(&matches, &name)?;
            (name, password)
        }
        (password, _) => (name, password.to_owned()),
    };
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let options = Some(UserAddOptions { no_password });
    let request = AuthUserAddRequest { name: name.clone(), password, options, hashed_password: String::new() };
    let response =
        client.call_once(async |session| session.auth().user_add(session.request(request.clone())).await).await?;
    printer.print_ack("AuthUserAddResponse", &response, response.header, format!("User {name} created"))
}

async fn delete(matches: Matches) -> Result<(), ExitError> {
    let [name] = matches.exact_args("user delete command requires user name as its argument")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let request = AuthUserDeleteRequest { name: name.clone() };
    let response =
        client.call_once(async |session| session.auth().user_delete(session.request(request.clone())).await).await?;
    printer.print_ack("AuthUserDeleteResponse", &response, response.header, format!("User {name} deleted"))
}

async fn get(matches: Matches) -> Result<(), ExitError> {
    let [name] = matches.exact_args("user get command requires user name as its argument")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let request = AuthUserGetRequest { name: name.clone() };
    let response =
        client.call_idempotent(async |session| session.auth().user_get(session.request(request.clone())).await).await?;
    if !matches.is_on("detail") {
        let simple = |text: &mut Output| {
            text.line(format!("User: {name}"));
            text.line(response.roles.iter().fold("Roles:".to_owned(), |line, role| line + " " + role));
        };
        return printer.print("AuthUserGetResponse", &response, simple, None);
    }
    print(format!("User: {name}\n"))?;
    for role in &response.roles {
        print("\n")?;
        let request = AuthRoleGetRequest { role: role.clone() };
        let response = client
            .call_idempotent(async |session| session.auth().role_get(session.request(request.clone())).await)
            .await?;
        role::print_role(&printer, role, &response)?;
    }
    Ok(())
}

async fn list(matches: Matches) -> Result<(), ExitError> {
    let [] = matches.exact_args("user list command requires no arguments")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let response = client
        .call_idempotent(async |session| session.auth().user_list(session.request(AuthUserListRequest {})).await)
        .await?;
    printer.print(
        "AuthUserListResponse",
        &response,
        |text| response.users.iter().for_each(|user| text.line(user)),
        None,
    )
}

async fn change_password(matches: Matches) -> Result<(), ExitError> {
    let [name] = matches.exact_args("user passwd command requires user name as its argument")?;
    let password = read_password(&matches, &name)?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let request = AuthUserChangePasswordRequest { name, password, hashed_password: String::new() };
    let response = client
        .call_once(async |session| session.auth().user_change_password(session.request(request.clone())).await)
        .await?;
    printer.print_ack("AuthUserChangePasswordResponse", &response, response.header, "Password updated".into())
}

async fn grant(matches: Matches) -> Result<(), ExitError> {
    let [user, role] = matches.exact_args("user grant command requires user name and role name as its argument")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let message = format!("Role {role} is granted to user {user}");
    let request = AuthUserGrantRoleRequest { user, role };
    let response = client
        .call_once(async |session| session.auth().user_grant_role(session.request(request.clone())).await)
        .await?;
    printer.print_ack("AuthUserGrantRoleResponse", &response, response.header, message)
}

async fn revoke(matches: Matches) -> Result<(), ExitError> {
    let [name, role] = matches.exact_args("user revoke-role requires user name and role name as its argument")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let message = format!("Role {role} is revoked from user {name}");
    let request = AuthUserRevokeRoleRequest { name, role };
    let response = client
        .call_once(async |session| session.auth().user_revoke_role(session.request(request.clone())).await)
        .await?;
    printer.print_ack("AuthUserRevokeRoleResponse", &response, response.header, message)
}

/// Prompts for a password twice. With `--interactive=false`, reads the first word of stdin instead.
fn read_password(matches: &Matches, name: &str) -> Result<String, ExitError> {
    if !matches.is_on("interactive") {
        let mut line = String::new();
        stdin().read_line(&mut line).map_err(ExitError::args)?;
        return Ok(line.split_whitespace().next().unwrap_or_default().to_owned());
    }
    let failed = |error: io::Error| ExitError::args(format!("failed to ask password: {error}"));
    let password = prompt_for_password(stdout(), &format!("Password of {name}: ")).map_err(failed)?;
    if password.is_empty() {
        return Err(ExitError::args("empty password"));
    }
    let confirm_prompt = format!("Type password of {name} again for confirmation: ");
    match prompt_for_password(stdout(), &confirm_prompt).map_err(failed)? == password {
        true => Ok(password),
        false => Err(ExitError::args("given passwords are different")),
    }
}
