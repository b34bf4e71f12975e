//! The errors that the model predicts, as `Code: message`. The texts are etcd's.

macro_rules! errors {
    ($($name:ident = $text:literal,)*) => {
        $(pub(super) const $name: &str = $text;)*
        /// Every error that the model can predict.
        pub const ALL: &[&str] = &[$($name),*];
    };
}

errors! {
    EMPTY_KEY = "InvalidArgument: etcdserver: key is not provided",
    KEY_NOT_FOUND = "InvalidArgument: etcdserver: key not found",
    VALUE_PROVIDED = "InvalidArgument: etcdserver: value is provided",
    LEASE_PROVIDED = "InvalidArgument: etcdserver: lease is provided",
    TOO_MANY_OPS = "InvalidArgument: etcdserver: too many operations in txn request",
    DUPLICATE_KEY = "InvalidArgument: etcdserver: duplicate key given in txn request",
    INVALID_SORT = "InvalidArgument: etcdserver: invalid sort option",
    COMPACTED = "OutOfRange: etcdserver: mvcc: required revision has been compacted",
    FUTURE_REVISION = "OutOfRange: etcdserver: mvcc: required revision is a future revision",
    NO_SPACE = "ResourceExhausted: etcdserver: mvcc: database space exceeded",
    CORRUPT = "DataLoss: etcdserver: corrupt cluster",
    TOO_LARGE = "InvalidArgument: etcdserver: request is too large",
    INVALID_TOKEN = "Unauthenticated: etcdserver: invalid auth token",
    NO_LEADER = "Unknown: election: no leader",
    NOT_LEADER = "Unknown: election: not leader",
    LEASE_NOT_FOUND = "NotFound: etcdserver: requested lease not found",
    LEASE_EXISTS = "FailedPrecondition: etcdserver: lease already exists",
    TTL_TOO_LARGE = "OutOfRange: etcdserver: too large lease TTL",
    NO_ROOT_USER = "FailedPrecondition: etcdserver: root user does not exist",
    NO_ROOT_ROLE = "FailedPrecondition: etcdserver: root user does not have root role",
    USER_EXISTS = "FailedPrecondition: etcdserver: user name already exists",
    USER_EMPTY = "InvalidArgument: etcdserver: user name is empty",
    USER_NOT_FOUND = "FailedPrecondition: etcdserver: user name not found",
    ROLE_EXISTS = "FailedPrecondition: etcdserver: role name already exists",
    ROLE_NOT_FOUND = "FailedPrecondition: etcdserver: role name not found",
    ROLE_EMPTY = "InvalidArgument: etcdserver: role name is empty",
    AUTH_FAILED = "InvalidArgument: etcdserver: authentication failed, invalid user ID or password",
    NO_PERMISSION_GIVEN = "InvalidArgument: etcdserver: permission not given",
    DENIED = "PermissionDenied: etcdserver: permission denied",
    ROLE_NOT_GRANTED = "FailedPrecondition: etcdserver: role is not granted to the user",
    PERMISSION_NOT_GRANTED = "FailedPrecondition: etcdserver: permission is not granted to the role",
    AUTH_DISABLED = "FailedPrecondition: etcdserver: authentication is not enabled",
    INVALID_AUTH_CHANGE = "InvalidArgument: etcdserver: invalid auth management",
    NO_PASSWORD = "Unknown: auth: authentication failed, password was given for no password user",
    STREAM_FILTERS = "Unimplemented: RangeStream does not support revision filters",
    // A watch is rejected with a cancel reason, which may lack a code.
    WATCH_NEGATIVE = "etcdserver: mvcc: required revision has been compacted",
    WATCH_DUPLICATE = "mvcc: duplicate watch ID provided on the WatchStream",
    WATCH_EMPTY = "mvcc: watcher range is empty",
}
