//! Migration between etcd and kelson, by data directory, by snapshot file and live.

mod live;
mod migrate;
mod older_etcd;
mod round_trip;
mod snapshot_format;
mod standby_member;
mod users;
