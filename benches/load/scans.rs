//! Workloads that make the server read all values of the prefix: streams, sorts and replays.

use super::grpc::{Channel, Error, Method};
use super::options::Options;
use super::wire::{Fields, Message, prefix_end};

const WRONG_COUNT: &str = "the prefix does not have --keys keys; run fill once";

/// Starts a `RangeRequest` or a `WatchCreateRequest`, which share their first two fields.
pub fn prefix_request(prefix: &str) -> Message {
    Message::with_capacity(128).bytes(1, prefix.as_bytes()).bytes(2, &prefix_end(prefix.as_bytes()))
}

/// Reads the prefix with one `RangeStream` call.
pub async fn range_stream(channel: &mut Channel, options: &Options) -> Result<(), Error> {
    let (sender, mut receiver) = channel.stream(Method::RangeStream).await?;
    sender.finish(prefix_request(&options.prefix).frame())?;
    let mut keys = 0;
    while let Some(message) = receiver.next_or_end().await? {
        keys += Fields::bytes(&message, 1).map_or(0, |range| Fields::count(range, 2)) as u64;
    }
    if keys == options.keys { Ok(()) } else { Err(Error::Malformed(WRONG_COUNT)) }
}

/// Reads the `--limit` keys with the smallest values.
pub async fn first_by_value(channel: &mut Channel, options: &Options) -> Result<(), Error> {
    // The sort order is ASCEND, and the sort target is VALUE.
    let request = prefix_request(&options.prefix).int(3, options.limit).int(5, 1).int(6, 4);
    let response = channel.unary(Method::Range, request.frame()).await?;
    let values: Vec<_> = Fields::repeated(&response, 2).map(|record| Fields::bytes(record, 5)).collect();
    let keys = options.keys as i64;
    let expected = if options.limit == 0 { keys } else { options.limit.min(keys) };
    if Fields::int(&response, 4) != keys || values.len() as i64 != expected {
        return Err(Error::Malformed(WRONG_COUNT));
    }
    if values.is_sorted() { Ok(()) } else { Err(Error::Malformed("the values are not sorted")) }
}

/// Watches the prefix from the first revision, until `--keys` events have arrived.
pub async fn replay(channel: &mut Channel, options: &Options) -> Result<(), Error> {
    // A watcher would wait forever for the events of missing keys.
    let count = channel.unary(Method::Range, prefix_request(&options.prefix).int(9, 1).frame()).await?;
    if Fields::int(&count, 4) != options.keys as i64 {
        return Err(Error::Malformed(WRONG_COUNT));
    }
    let (mut sender, mut receiver) = channel.stream(Method::Watch).await?;
    sender.send(Message::with_capacity(160).message(1, &prefix_request(&options.prefix).int(3, 1)).frame())?;
    let mut events = 0;
    while events < options.keys {
        let response = receiver.next().await?;
        if Fields::int(&response, 4) != 0 {
            return Err(Error::Malformed("the server cancelled the watcher"));
        }
        events += Fields::count(&response, 11) as u64;
    }
    if events == options.keys { Ok(()) } else { Err(Error::Malformed(WRONG_COUNT)) }
}
