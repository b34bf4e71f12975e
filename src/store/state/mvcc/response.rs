//! The records of a response, which are read after the command or the transaction has run.
//!
//! An operation that returns records only notes a [`Selection`]. The index keeps every version, so the
//! request handler finds later what the operation saw. Reads therefore never slow down applying, and
//! members without a waiting client skip them entirely. Used by `apply` and `txn`, and by `api::grpc`
//! to complete a response.

use bytes::Bytes;
use kelson_base::proto::{HasRecords, RecordField, Revision, etcdserverpb as pb};

use super::key_index::{KeyRange, NEWEST};
use super::range::{List, Listed, Reader, Selection};
use super::read_budget::LOOKUP_STEPS;
use super::write_txn::WriteTxn;
use crate::state::{Error, Hold, Response};

/// The most bytes that the length prefix of a gRPC message allows.
const TXN_BYTES_MAX: usize = u32::MAX as usize;

/// Selects how much of a command's response is built while it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseMode {
    /// Builds the complete response, which may wait for data files.
    Full,
    /// Returns a [`Deferred`] response if it has records.
    Deferred,
    /// Reports only success or failure and skips all reads, because no client is waiting.
    StatusOnly,
}

/// A command's response whose records have yet to be read.
#[derive(Clone, Debug)]
pub struct Deferred {
    /// The response without records.
    pub response: Response,
    /// The records that it lacks.
    pub reads: Reads,
    /// Keeps them readable.
    pub hold: Hold,
}

impl PartialEq for Deferred {
    fn eq(&self, other: &Self) -> bool {
        self.response == other.response && self.reads == other.reads
    }
}

/// Executes the operations of one response, and notes the records that they return.
#[derive(Clone, Debug, PartialEq)]
pub struct Reads {
    /// Each selection with the number of its field, in the order of [`HasRecords::for_each_field`].
    selections: Vec<(usize, Selection)>,
    fields: usize,
    is_awaited: bool,
}

/// The result of [`Reads`].
#[derive(Debug)]
pub struct Found(Vec<(usize, Listed)>);

/// A response, and the records that it does not hold.
#[derive(Debug)]
pub struct Partial<M> {
    /// The response. Each field with a list is empty.
    pub message: M,
    /// Each list with the number of its field, in the order of [`HasRecords::for_each_field`].
    pub lists: Vec<(usize, Box<List>)>,
}

impl Reads {
    /// Starts a response.
    pub fn new(mode: ResponseMode) -> Self {
        Self { selections: Vec::new(), fields: 0, is_awaited: mode != ResponseMode::StatusOnly }
    }

    /// Executes a range request. The response is empty until it is [filled](Found::fill).
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub(crate) fn range(
        &mut self,
        write_txn: &mut WriteTxn<'_>,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Error> {
        write_txn.count_range_op();
        let at_rev = write_txn.reader().resolve_revision(request.revision)?;
        self.add_field(true, || match at_rev {
            NEWEST => select_current(write_txn, request.clone()),
            _ => Selection { request: request.clone(), before: Revision { main: at_rev + 1, sub: 0 }, count: None },
        });
        Ok(pb::RangeResponse::default())
    }

    /// Executes a put, which must have passed [`WriteTxn::check_put`].
    pub(crate) fn put(&mut self, write_txn: &mut WriteTxn<'_>, request: &pb::PutRequest) -> pb::PutResponse {
        self.add_field(request.prev_kv, || select_current(write_txn, plain_range(&request.key, &Bytes::new())));
        write_txn.put(request);
        pb::PutResponse::default()
    }

    /// Executes a delete request.
    pub(crate) fn delete_range(
        &mut self,
        write_txn: &mut WriteTxn<'_>,
        request: &pb::DeleteRangeRequest,
    ) -> pb::DeleteRangeResponse {
        self.add_field(request.prev_kv, || select_current(write_txn, plain_range(&request.key, &request.range_end)));
        let deleted = write_txn.delete(KeyRange::new(&request.key, &request.range_end));
        pb::DeleteRangeResponse { header: None, deleted: deleted as i64, prev_kvs: Vec::new() }
    }

    fn add_field(&mut self, has_records: bool, select: impl FnOnce() -> Selection) {
        if has_records && self.is_awaited {
            self.selections.push((self.fields, select()));
        }
        self.fields += 1;
    }

    /// Returns the oldest revision that is read, or `None` if the response has no records.
    pub(crate) fn oldest_revision(&self) -> Option<i64> {
        self.selections.iter().map(|(_, selection)| selection.revision()).min()
    }

    /// Returns true if a range is ordered by something other than its keys.
    pub fn is_sorted(&self) -> bool {
        self.selections.iter().any(|(_, selection)| selection.is_sorted())
    }

    /// Finds the records, and loads up to `loaded_bytes_max` of them.
    pub(super) fn find(&self, reader: Reader<'_>, mut loaded_bytes_max: usize) -> Result<Found, Error> {
        let mut found = Vec::with_capacity(self.selections.len());
        let mut bytes = 0;
        for (field, selection) in &self.selections {
            // Such a response cannot be sent, so measuring further ranges would be wasted.
            if bytes > TXN_BYTES_MAX {
                return Err(Error::ResponseTooLarge);
            }
            let listed = reader.list(selection.clone(), &mut loaded_bytes_max);
            bytes += listed.list.as_ref().map_or(0, |list| list.bytes);
            found.push((*field, listed));
        }
        Ok(Found(found))
    }
}

impl Found {
    /// Completes the response of the operations, as far as its records are loaded.
    pub fn fill<M: HasRecords>(self, mut message: M) -> Partial<M> {
        let mut found = self.0.into_iter().peekable();
        let mut lists = Vec::new();
        let mut number = 0;
        message.for_each_field(&mut |mut field| {
            if let Some((_, Listed { response, list })) = found.next_if(|(other, _)| *other == number) {
                if let RecordField::Range(range) = &mut field {
                    range.count = response.count;
                    range.more = response.more;
                }
                field.set(response.kvs);
                lists.extend(list.map(|list| (number, list)));
            }
            number += 1;
        });
        Partial { message, lists }
    }
}

impl HasRecords for Response {
    fn for_each_field(&mut self, visit: &mut dyn FnMut(RecordField<'_>)) {
        match self {
            Self::Put(response) => response.for_each_field(visit),
            Self::DeleteRange(response) => response.for_each_field(visit),
            Self::Txn(response) => response.for_each_field(visit),
            _ => {}
        }
    }
}

/// Selects a range as the transaction's next operation sees it.
fn select_current(write_txn: &WriteTxn<'_>, request: pb::RangeRequest) -> Selection {
    let before = write_txn.next_revision();
    let range = KeyRange::new(&request.key, &request.range_end);
    let count = Some(write_txn.reader().index.count(range, NEWEST));
    write_txn.reader().charge(LOOKUP_STEPS);
    Selection { request, before, count }
}

fn plain_range(key: &Bytes, range_end: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() }
}
