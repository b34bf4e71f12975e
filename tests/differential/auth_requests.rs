//! Generates random requests for users and roles, for the differential test and for the `api`
//! workload of `jepsen/`.

use bytes::Bytes;
use prost::Message;

use super::proto::{authpb, etcdserverpb as pb};
use super::random::Random;

/// The user and the role with all permissions.
pub const ROOT: &str = "root";
/// User names, including an invalid one.
pub const USERS: [&str; 6] = [ROOT, "u1", "u2", "bare", "u3", ""];
const ROLES: [&str; 6] = [ROOT, "r1", "r2", "r3", "r4", ""];
/// Key ranges that roles are granted. Each start key appears once: etcd adds a second range with
/// the same start key as a new permission on every grant, so it cannot be downgraded from
/// read-write to read-only.
const PERMITTED: [(&[u8], &[u8]); 10] = [
    (b"a", b""),
    (b"a/", b"a0"),
    (b"b", b"d"),
    (b"d", b"e"),
    (b"k/", b"k/050"),
    (b"k/050", b"k0"),
    (b"\0", b"\0"),
    (b"x", b"w"),
    (b"", b"b"),
    (b"\xff", b"\0"),
];

/// Returns a method and its encoded request. Each user's password equals the user name.
pub fn auth_request(random: &mut Random) -> (&'static str, Vec<u8>) {
    let (name, role) = (random.pick(&USERS).to_owned(), random.pick(&ROLES).to_owned());
    let (key, range_end) = random.pick(&PERMITTED);
    let (key, range_end) = (Bytes::from_static(key), Bytes::from_static(range_end));
    match random.below(24) {
        0 | 1 => {
            let no_password = name == "bare";
            let options = random.percent(50).then_some(authpb::UserAddOptions { no_password });
            let password = name.clone();
            encoded("Auth/UserAdd", &pb::AuthUserAddRequest { name, password, options, ..Default::default() })
        }
        2 => encoded("Auth/UserDelete", &pb::AuthUserDeleteRequest { name }),
        3 => {
            let password = name.clone();
            let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            encoded("Auth/UserChangePassword", &request)
        }
        4..=8 => encoded("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user: name, role }),
        9 => encoded("Auth/UserRevokeRole", &pb::AuthUserRevokeRoleRequest { name, role }),
        10 | 11 => encoded("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: role }),
        12 => encoded("Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role }),
        13..=17 => {
            let perm_type = random.pick(&[0, 0, 1, 1, 2, 2, 7]);
            let perm = random.percent(98).then_some(authpb::Permission { perm_type, key, range_end });
            let request = pb::AuthRoleGrantPermissionRequest { name: role, perm };
            encoded("Auth/RoleGrantPermission", &request)
        }
        18 => {
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            encoded("Auth/RoleRevokePermission", &request)
        }
        19 => encoded("Auth/UserGet", &pb::AuthUserGetRequest { name }),
        20 => encoded("Auth/RoleGet", &pb::AuthRoleGetRequest { role }),
        21 => encoded("Auth/UserList", &pb::AuthUserListRequest {}),
        22 => encoded("Auth/RoleList", &pb::AuthRoleListRequest {}),
        _ => encoded("Auth/AuthStatus", &pb::AuthStatusRequest {}),
    }
}

fn encoded(method: &'static str, request: &impl Message) -> (&'static str, Vec<u8>) {
    (method, request.encode_to_vec())
}
