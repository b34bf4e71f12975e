//! `role …`.

use bytes::Bytes;
use kelson::client::prefix_end;
use kelson::proto::authpb::Permission;
use kelson::proto::authpb::permission::Type;
use kelson::proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};

use super::client;
use super::get::ANYTHING;
use super::print::{Printer, Text};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Given, switch};

/// `role`.
pub const ROLE: Command = Command {
    name: "role",
    short: "Role related commands. Use `etcdctl role --help` to see subcommands",
    long: "Role related commands",
    group: super::USERS,
    commands: &[
        &Command {
            name: "add",
            usage: "<role name>",
            short: "Adds a new role",
            run: Some(|given| Box::pin(add(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "delete",
            usage: "<role name>",
            short: "Deletes a role",
            run: Some(|given| Box::pin(delete(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "get",
            usage: "<role name>",
            short: "Gets detailed information of a role",
            run: Some(|given| Box::pin(get(given))),
            ..Command::EMPTY
        },
        &Command { name: "list", short: "Lists all roles", run: Some(|given| Box::pin(list(given))), ..Command::EMPTY },
        &Command {
            name: "grant-permission",
            usage: "[options] <role name> <permission type> <key> [endkey]",
            short: "Grants a key to a role",
            flags: &[
                switch("prefix", "grant a prefix permission"),
                switch(
                    "from-key",
                    "grant a permission of keys that are greater than or equal to the given key using byte compare",
                ),
            ],
            run: Some(|given| Box::pin(grant(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "revoke-permission",
            usage: "<role name> <key> [endkey]",
            short: "Revokes a key from a role",
            flags: &[
                switch("prefix", "revoke a prefix permission"),
                switch(
                    "from-key",
                    "revoke a permission of keys that are greater than or equal to the given key using byte compare",
                ),
            ],
            run: Some(|given| Box::pin(revoke(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const ROOT: &str = "root";

async fn add(given: Given) -> Result<(), ExitError> {
    let [name] = given.names("role add command requires role name as its argument")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let request = AuthRoleAddRequest { name: name.clone() };
    let answer = client.once(async |session| session.auth().role_add(session.ask(request.clone())).await).await?;
    printer.confirm("AuthRoleAddResponse", &answer, answer.header, format!("Role {name} created"))
}

async fn delete(given: Given) -> Result<(), ExitError> {
    let [role] = given.names("role delete command requires role name as its argument")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let request = AuthRoleDeleteRequest { role: role.clone() };
    let answer = client.once(async |session| session.auth().role_delete(session.ask(request.clone())).await).await?;
    printer.confirm("AuthRoleDeleteResponse", &answer, answer.header, format!("Role {role} deleted"))
}

async fn get(given: Given) -> Result<(), ExitError> {
    let [role] = given.names("role get command requires role name as its argument")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let request = AuthRoleGetRequest { role: role.clone() };
    let answer = client.repeat(async |session| session.auth().role_get(session.ask(request.clone())).await).await?;
    show(&printer, &role, &answer)
}

async fn list(given: Given) -> Result<(), ExitError> {
    let [] = given.names("role list command requires no arguments")?;
    let (client, printer) = client::open_patiently(&given).await?;
    let answer =
        client.repeat(async |session| session.auth().role_list(session.ask(AuthRoleListRequest {})).await).await?;
    let fields = |text: &mut Text| {
        printer.header(text, answer.header.as_ref());
        text.line(answer.roles.iter().fold("\"Roles\" :".to_owned(), |line, role| line + " " + &quote(role)));
    };
    let simple = |text: &mut Text| answer.roles.iter().for_each(|role| text.line(role));
    printer.show("AuthRoleListResponse", &answer, simple, Some(&fields))
}

async fn grant(given: Given) -> Result<(), ExitError> {
    let [role, kind, range @ ..] = &given.args[..] else { return Err(ExitError::args(GRANT_NEEDS)) };
    if range.is_empty() {
        return Err(ExitError::args(GRANT_NEEDS));
    }
    let (role, kind) = (String::from_utf8_lossy(role).into_owned(), String::from_utf8_lossy(kind));
    let perm_type = Type::from_str_name(&kind.to_uppercase());
    let perm_type = perm_type.ok_or_else(|| ExitError::args(format!("invalid permission type: {kind}")))?;
    let (key, range_end) = range_of(&given, range)?;
    let (client, printer) = client::open_patiently(&given).await?;
    let told = format!("Role {role} updated");
    let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
    let request = AuthRoleGrantPermissionRequest { name: role, perm };
    let answer =
        client.once(async |session| session.auth().role_grant_permission(session.ask(request.clone())).await).await?;
    printer.confirm("AuthRoleGrantPermissionResponse", &answer, answer.header, told)
}

const GRANT_NEEDS: &str = "role grant command requires role name, permission type, and key [endkey] as its argument";

async fn revoke(given: Given) -> Result<(), ExitError> {
    let needs = "role revoke-permission command requires role name and key [endkey] as its argument";
    let [role, range @ ..] = &given.args[..] else { return Err(ExitError::args(needs)) };
    let Some(shown) = range.first() else { return Err(ExitError::args(needs)) };
    let (role, shown) = (String::from_utf8_lossy(role).into_owned(), String::from_utf8_lossy(shown));
    let (key, range_end) = range_of(&given, range)?;
    let (client, printer) = client::open_patiently(&given).await?;
    let told = match &range_end[..] {
        b"" => format!("Permission of key {shown} is revoked from role {role}"),
        b"\0" => format!("Permission of range [{shown}, <open ended> is revoked from role {role}"),
        end => {
            format!("Permission of range [{shown}, {}) is revoked from role {role}", String::from_utf8_lossy(end))
        }
    };
    let request = AuthRoleRevokePermissionRequest { role, key, range_end };
    let answer =
        client.once(async |session| session.auth().role_revoke_permission(session.ask(request.clone())).await).await?;
    printer.confirm("AuthRoleRevokePermissionResponse", &answer, answer.header, told)
}

/// First key and end of what is granted or revoked.
fn range_of(given: &Given, range: &[Bytes]) -> Result<(Bytes, Bytes), ExitError> {
    let (prefix, from_key) = (given.is_on("prefix"), given.is_on("from-key"));
    let key = &range[0];
    if prefix && from_key && (range.len() == 1 || key.is_empty()) {
        return Err(ExitError::args("--from-key and --prefix flags are mutually exclusive"));
    }
    let unexpected = |flag: &str| Err(ExitError::args(format!("unexpected endkey argument with --{flag} flag")));
    match range.get(1) {
        // No key is shorter than this one.
        _ if key.is_empty() => Ok((ANYTHING, if prefix || from_key { ANYTHING } else { Bytes::new() })),
        Some(_) if prefix => unexpected("prefix"),
        Some(_) if from_key => unexpected("from-key"),
        Some(end) => Ok((key.clone(), end.clone())),
        None if prefix => Ok((key.clone(), prefix_end(key))),
        None if from_key => Ok((key.clone(), ANYTHING)),
        None => Ok((key.clone(), Bytes::new())),
    }
}

/// Prints what a role may do.
pub fn show(printer: &Printer, role: &str, answer: &AuthRoleGetResponse) -> Result<(), ExitError> {
    let simple = |text: &mut Text| {
        text.line(format!("Role {role}"));
        for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            text.line(title);
            if role == ROOT && answer.perm.is_empty() {
                text.line("\t[, <open ended>");
            }
            let is_meant = |one: &&Permission| one.perm_type() == kind || one.perm_type() == Type::Readwrite;
            answer.perm.iter().filter(is_meant).for_each(|permission| range(text, permission));
        }
    };
    let fields = |text: &mut Text| {
        printer.header(text, answer.header.as_ref());
        for permission in &answer.perm {
            // Two spaces, as etcd has them here.
            text.field("PermType", format!(" {}", permission.perm_type().as_str_name()));
            text.field("Key", quote(&permission.key));
            text.field("RangeEnd", quote(&permission.range_end));
        }
    };
    printer.show("AuthRoleGetResponse", answer, simple, Some(&fields))
}

fn range(text: &mut Text, Permission { key, range_end, .. }: &Permission) {
    text.add("\t");
    match &range_end[..] {
        b"" => return text.line(key),
        b"\0" => text.add([b"[", &key[..], b", <open ended>"].concat()),
        end => text.add([b"[", &key[..], b", ", end, b")"].concat()),
    }
    if !key.is_empty() && prefix_end(key) == range_end {
        text.add([b" (prefix ", &key[..], b")"].concat());
    }
    text.line("");
}
