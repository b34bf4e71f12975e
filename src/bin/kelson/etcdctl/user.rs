//! `user …`.

use std::io::{self, stdin, stdout};

use kelson::proto::authpb::UserAddOptions;
use kelson::proto::etcdserverpb::{
    AuthRoleGetRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use super::client;
use super::print::Text;
use super::role;
use crate::args::{Command, ExitError, Given, print, switch, text};
use crate::client::session::ask_for_password;

/// `user`.
pub const USER: Command = Command {
    name: "user",
    short: "User related commands. Use `etcdctl user --help` to see subcommands",
    long: "User related commands",
    group: super::USERS,
    commands: &[
        &Command {
            name: "add",
            usage: "<user name or user:password> [options]",
            short: "Adds a new user",
            flags: &[
                switch("interactive", "Read password from stdin instead of interactive terminal").on(),
                text("new-user-password", "", "Supply password from the command line flag"),
                switch("no-password", "Create a user without password (CN based auth only)"),
            ],
            run: Some(|given| Box::pin(add(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "delete",
            usage: "<user name>",
            short: "Deletes a user",
            run: Some(|given| Box::pin(delete(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "get",
            usage: "<user name> [options]",
            short: "Gets detailed information of a user",
            flags: &[switch("detail", "Show permissions of roles granted to the user")],
            run: Some(|given| Box::pin(get(given))),
            ..Command::EMPTY
        },
        &Command { name: "list", short: "Lists all users", run: Some(|given| Box::pin(list(given))), ..Command::EMPTY },
        &Command {
            name: "passwd",
            usage: "<user name> [options]",
            short: "Changes password of user",
            flags: &[switch("interactive", "If true, read password from stdin instead of interactive terminal").on()],
            run: Some(|given| Box::pin(change_password(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "grant-role",
            usage: "<user name> <role name>",
            short: "Grants a role to a user",
            run: Some(|given| Box::pin(grant(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "revoke-role",
            usage: "<user name> <role name>",
            short: "Revokes a role from a user",
            run: Some(|given| Box::pin(revoke(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

async fn add(given: Given) -> Result<(), ExitError> {
    let [name] = given.names("user add command requires user name as its argument")?;
    let no_password = given.is_on("no-password");
    let (name, password) = match (given.text("new-user-password"), name.split_once(':')) {
        _ if no_password => (name, String::new()),
        ("", Some(("", _))) => return Err(ExitError::args("empty user name is not allowed")),
        ("", Some((name, password))) => (name.to_owned(), password.to_owned()),
        ("", None) => {
            let password = read_password(&given, &name)?;
            (name, password)
        }
        (password, _) => (name, password.to_owned()),
    };
    let (client, printer) = client::open_patiently(&given).await?;
    let options = Some(UserAddOptions { no_password });
    let request = AuthUserAddRequest { name: name.clone(), password, options, hashed_password: String::new() };
    let answer = client.once(async |session| session.auth().user_add(session.ask(request.clone())).await).await?;
    printer.confirm("AuthUserAddResponse", &answer, answer.header, format!("User {name} created"))
}

async fn delete(given: Given) -> Result<(), ExitError> {
    let [name] = given.names("user delete command requires user name as its argument")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let request = AuthUserDeleteRequest { name: name.clone() };
    let answer = client.once(async |session| session.auth().user_delete(session.ask(request.clone())).await).await?;
    printer.confirm("AuthUserDeleteResponse", &answer, answer.header, format!("User {name} deleted"))
}

async fn get(given: Given) -> Result<(), ExitError> {
    let [name] = given.names("user get command requires user name as its argument")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let request = AuthUserGetRequest { name: name.clone() };
    let answer = client.repeat(async |session| session.auth().user_get(session.ask(request.clone())).await).await?;
    if !given.is_on("detail") {
        let simple = |text: &mut Text| {
            text.line(format!("User: {name}"));
            text.line(answer.roles.iter().fold("Roles:".to_owned(), |line, role| line + " " + role));
        };
        return printer.show("AuthUserGetResponse", &answer, simple, None);
    }
    print(format!("User: {name}\n"))?;
    for role in &answer.roles {
        print("\n")?;
        let request = AuthRoleGetRequest { role: role.clone() };
        let answer = client.repeat(async |session| session.auth().role_get(session.ask(request.clone())).await).await?;
        role::show(&printer, role, &answer)?;
    }
    Ok(())
}

async fn list(given: Given) -> Result<(), ExitError> {
    let [] = given.names("user list command requires no arguments")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let answer =
        client.repeat(async |session| session.auth().user_list(session.ask(AuthUserListRequest {})).await).await?;
    printer.show("AuthUserListResponse", &answer, |text| answer.users.iter().for_each(|user| text.line(user)), None)
}

async fn change_password(given: Given) -> Result<(), ExitError> {
    let [name] = given.names("user passwd command requires user name as its argument")?;
    let password = read_password(&given, &name)?;
    let (client, printer) = client::open_patiently(&given).await?;
    let request = AuthUserChangePasswordRequest { name, password, hashed_password: String::new() };
    let answer =
        client.once(async |session| session.auth().user_change_password(session.ask(request.clone())).await).await?;
    printer.confirm("AuthUserChangePasswordResponse", &answer, answer.header, "Password updated".into())
}

async fn grant(given: Given) -> Result<(), ExitError> {
    let [user, role] = given.names("user grant command requires user name and role name as its argument")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let told = format!("Role {role} is granted to user {user}");
    let request = AuthUserGrantRoleRequest { user, role };
    let answer =
        client.once(async |session| session.auth().user_grant_role(session.ask(request.clone())).await).await?;
    printer.confirm("AuthUserGrantRoleResponse", &answer, answer.header, told)
}

async fn revoke(given: Given) -> Result<(), ExitError> {
    let [name, role] = given.names("user revoke-role requires user name and role name as its argument")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let told = format!("Role {role} is revoked from user {name}");
    let request = AuthUserRevokeRoleRequest { name, role };
    let answer =
        client.once(async |session| session.auth().user_revoke_role(session.ask(request.clone())).await).await?;
    printer.confirm("AuthUserRevokeRoleResponse", &answer, answer.header, told)
}

/// Asks twice, or takes the first word of standard input.
fn read_password(given: &Given, name: &str) -> Result<String, ExitError> {
    if !given.is_on("interactive") {
        let mut line = String::new();
        stdin().read_line(&mut line).map_err(ExitError::args)?;
        return Ok(line.split_whitespace().next().unwrap_or_default().to_owned());
    }
    let failed = |error: io::Error| ExitError::args(format!("failed to ask password: {error}"));
    let password = ask_for_password(stdout(), &format!("Password of {name}: ")).map_err(failed)?;
    if password.is_empty() {
        return Err(ExitError::args("empty password"));
    }
    let again = format!("Type password of {name} again for confirmation: ");
    match ask_for_password(stdout(), &again).map_err(failed)? == password {
        true => Ok(password),
        false => Err(ExitError::args("given passwords are different")),
    }
}
