//! `etcdctl role`: manages roles and their key permissions.

use bytes::Bytes;
use kelson_base::proto::authpb::Permission;
use kelson_base::proto::authpb::permission::Type;
use kelson_base::proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};
use kelson_server::client::prefix_end;

use crate::args::quote::quote;
use crate::args::{Command, ExitError, Matches, switch};
use crate::etcdctl::client;
use crate::etcdctl::get::UNBOUNDED;
use crate::etcdctl::print::{Output, Printer};

/// The `role` command.
pub(crate) const ROLE: Command = Command {
    name: "role",
    short: "Role related commands. Use `etcdctl role --help` to see subcommands",
    long: "Role related commands",
    group: crate::etcdctl::GROUP_AUTH,
    commands: &[
        &Command {
            name: "add",
            usage: "<role name>",
            short: "Adds a new role",
            run: Some(|matches| Box::pin(add(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "delete",
            usage: "<role name>",
            short: "Deletes a role",
            run: Some(|matches| Box::pin(delete(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "get",
            usage: "<role name>",
            short: "Gets detailed information of a role",
            run: Some(|matches| Box::pin(get(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "list",
            short: "Lists all roles",
            run: Some(|matches| Box::pin(list(matches))),
            ..Command::EMPTY
        },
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
            run: Some(|matches| Box::pin(grant(matches))),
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
            run: Some(|matches| Box::pin(revoke(matches))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const ROOT: &str = "root";

async fn add(matches: Matches) -> Result<(), ExitError> {
    let [name] = matches.exact_args("role add command requires role name as its argument")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let request = AuthRoleAddRequest { name: name.clone() };
    let response =
        client.call_once(async |session| session.auth().role_add(session.request(request.clone())).await).await?;
    printer.print_ack("AuthRoleAddResponse", &response, response.header, format!("Role {name} created"))
}

async fn delete(matches: Matches) -> Result<(), ExitError> {
    let [role] = matches.exact_args("role delete command requires role name as its argument")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let request = AuthRoleDeleteRequest { role: role.clone() };
    let response =
        client.call_once(async |session| session.auth().role_delete(session.request(request.clone())).await).await?;
    printer.print_ack("AuthRoleDeleteResponse", &response, response.header, format!("Role {role} deleted"))
}

async fn get(matches: Matches) -> Result<(), ExitError> {
    let [role] = matches.exact_args("role get command requires role name as its argument")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let request = AuthRoleGetRequest { role: role.clone() };
    let response =
        client.call_idempotent(async |session| session.auth().role_get(session.request(request.clone())).await).await?;
    print_role(&printer, &role, &response)
}

async fn list(matches: Matches) -> Result<(), ExitError> {
    let [] = matches.exact_args("role list command requires no arguments")?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let response = client
        .call_idempotent(async |session| session.auth().role_list(session.request(AuthRoleListRequest {})).await)
        .await?;
    let fields = |text: &mut Output| {
        printer.write_header(text, response.header.as_ref());
        text.line(response.roles.iter().fold("\"Roles\" :".to_owned(), |line, role| line + " " + &quote(role)));
    };
    let simple = |text: &mut Output| response.roles.iter().for_each(|role| text.line(role));
    printer.print("AuthRoleListResponse", &response, simple, Some(&fields))
}

async fn grant(matches: Matches) -> Result<(), ExitError> {
    let [role, kind, range @ ..] = &matches.args[..] else { return Err(ExitError::args(GRANT_USAGE)) };
    if range.is_empty() {
        return Err(ExitError::args(GRANT_USAGE));
    }
    let (role, kind) = (String::from_utf8_lossy(role).into_owned(), String::from_utf8_lossy(kind));
    let perm_type = Type::from_str_name(&kind.to_uppercase());
    let perm_type = perm_type.ok_or_else(|| ExitError::args(format!("invalid permission type: {kind}")))?;
    let (key, range_end) = permission_range(&matches, range)?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let message = format!("Role {role} updated");
    let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
    let request = AuthRoleGrantPermissionRequest { name: role, perm };
    let response = client
        .call_once(async |session| session.auth().role_grant_permission(session.request(request.clone())).await)
        .await?;
    printer.print_ack("AuthRoleGrantPermissionResponse", &response, response.header, message)
}

const GRANT_USAGE: &str = "role grant command requires role name, permission type, and key [endkey] as its argument";

async fn revoke(matches: Matches) -> Result<(), ExitError> {
    let usage = "role revoke-permission command requires role name and key [endkey] as its argument";
    let [role, range @ ..] = &matches.args[..] else { return Err(ExitError::args(usage)) };
    let Some(start) = range.first() else { return Err(ExitError::args(usage)) };
    let (role, start) = (String::from_utf8_lossy(role).into_owned(), String::from_utf8_lossy(start));
    let (key, range_end) = permission_range(&matches, range)?;
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let message = match &range_end[..] {
        b"" => format!("Permission of key {start} is revoked from role {role}"),
        b"\0" => format!("Permission of range [{start}, <open ended> is revoked from role {role}"),
        end => {
            format!("Permission of range [{start}, {}) is revoked from role {role}", String::from_utf8_lossy(end))
        }
    };
    let request = AuthRoleRevokePermissionRequest { role, key, range_end };
    let response = client
        .call_once(async |session| session.auth().role_revoke_permission(session.request(request.clone())).await)
        .await?;
    printer.print_ack("AuthRoleRevokePermissionResponse", &response, response.header, message)
}

/// Returns the key and range end of the permission to grant or revoke.
fn permission_range(matches: &Matches, range: &[Bytes]) -> Result<(Bytes, Bytes), ExitError> {
    let (prefix, from_key) = (matches.is_on("prefix"), matches.is_on("from-key"));
    let key = &range[0];
    if prefix && from_key && (range.len() == 1 || key.is_empty()) {
        return Err(ExitError::args("--from-key and --prefix flags are mutually exclusive"));
    }
    let unexpected = |flag: &str| Err(ExitError::args(format!("unexpected endkey argument with --{flag} flag")));
    match range.get(1) {
        // An empty key stands for the smallest key, `\0`.
        _ if key.is_empty() => Ok((UNBOUNDED, if prefix || from_key { UNBOUNDED } else { Bytes::new() })),
        Some(_) if prefix => unexpected("prefix"),
        Some(_) if from_key => unexpected("from-key"),
        Some(end) => Ok((key.clone(), end.clone())),
        None if prefix => Ok((key.clone(), prefix_end(key))),
        None if from_key => Ok((key.clone(), UNBOUNDED)),
        None => Ok((key.clone(), Bytes::new())),
    }
}

/// Prints a role's permissions.
pub(crate) fn print_role(printer: &Printer, role: &str, response: &AuthRoleGetResponse) -> Result<(), ExitError> {
    let simple = |text: &mut Output| {
        text.line(format!("Role {role}"));
        for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            text.line(title);
            if role == ROOT && response.perm.is_empty() {
                text.line("\t[, <open ended>");
            }
            let applies =
                |permission: &&Permission| permission.perm_type() == kind || permission.perm_type() == Type::Readwrite;
            response.perm.iter().filter(applies).for_each(|permission| write_range(text, permission));
        }
    };
    let fields = |text: &mut Output| {
        printer.write_header(text, response.header.as_ref());
        for permission in &response.perm {
            // etcdctl prints two spaces before this value.
            text.field("PermType", format!(" {}", permission.perm_type().as_str_name()));
            text.field("Key", quote(&permission.key));
            text.field("RangeEnd", quote(&permission.range_end));
        }
    };
    printer.print("AuthRoleGetResponse", response, simple, Some(&fields))
}

fn write_range(text: &mut Output, Permission { key, range_end, .. }: &Permission) {
    text.push("\t");
    match &range_end[..] {
        b"" => return text.line(key),
        b"\0" => text.push([b"[", &key[..], b", <open ended>"].concat()),
        end => text.push([b"[", &key[..], b", ", end, b")"].concat()),
    }
    if !key.is_empty() && prefix_end(key) == range_end {
        text.push([b" (prefix ", &key[..], b")"].concat());
    }
    text.line("");
}
