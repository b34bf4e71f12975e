//! The output formats of `--write-out`. Shared formatting lives here; the rest is in each command's
//! module.

use std::fmt::Display;

use kelson_base::proto::Record;
use kelson_base::proto::etcdserverpb::ResponseHeader;
use prost::Message;

use crate::args::quote::quote;
use crate::args::{ExitError, exit, print};
use crate::connect::settings::{Format, Settings};
use crate::json;

/// Prints responses according to the output flags.
#[derive(Clone, Copy)]
pub(crate) struct Printer {
    /// The selected output format.
    pub format: Format,
    /// True to print bytes and IDs in hexadecimal.
    pub hex: bool,
    /// True to print values without their keys.
    pub value_only: bool,
}

/// An output buffer. It holds bytes because keys and values need not be UTF-8.
#[derive(Default)]
pub(crate) struct Output(pub Vec<u8>);

impl Output {
    /// Appends bytes.
    pub(crate) fn push(&mut self, text: impl AsRef<[u8]>) {
        self.0.extend_from_slice(text.as_ref());
    }

    /// Appends a line.
    pub(crate) fn line(&mut self, text: impl AsRef<[u8]>) {
        self.push(text);
        self.0.push(b'\n');
    }

    /// Appends a name and value in [`Format::Fields`].
    pub(crate) fn field(&mut self, name: &str, value: impl Display) {
        self.line(format!("\"{name}\" : {value}"));
    }
}

impl Printer {
    /// Creates a printer for `--write-out` and `--hex`.
    pub(crate) fn new(settings: &Settings) -> Self {
        Self { format: settings.format, hex: settings.matches.is_on("hex"), value_only: false }
    }

    /// Returns the error for a command that does not support the selected format.
    pub(crate) fn unsupported(&self) -> ExitError {
        let name = match self.format {
            Format::Simple => "simple",
            Format::Fields => "fields",
            Format::Json => "json",
            Format::Protobuf => "protobuf",
            Format::Table => "table",
        };
        ExitError::new(exit::FEATURE, format!("{name} not supported as output format"))
    }

    /// Prints a response whose type in `etcdserverpb` is `name`. The callbacks render the two
    /// formats that are specific to each type.
    pub(crate) fn print<M: Message>(
        &self,
        name: &str,
        response: &M,
        simple: impl FnOnce(&mut Output),
        fields: Option<&dyn Fn(&mut Output)>,
    ) -> Result<(), ExitError> {
        let mut text = Output::default();
        match (self.format, fields) {
            (Format::Simple, _) => simple(&mut text),
            (Format::Fields, Some(fields)) => fields(&mut text),
            (Format::Json, _) => text.line(json::message(&format!("etcdserverpb.{name}"), response)),
            (Format::Protobuf, _) => text.push(response.encode_to_vec()),
            (Format::Fields | Format::Table, _) => return Err(self.unsupported()),
        }
        print(text.0)
    }

    /// Prints a response that only acknowledges a request. The `simple` format shows `message`.
    pub(crate) fn print_ack<M: Message>(
        &self,
        name: &str,
        response: &M,
        header: Option<ResponseHeader>,
        message: String,
    ) -> Result<(), ExitError> {
        self.print(name, response, |text| text.line(message), Some(&|text| self.write_header(text, header.as_ref())))
    }

    /// Formats a member or cluster ID.
    pub(crate) fn format_id(&self, id: u64) -> String {
        if self.hex { format!("{id:x}") } else { id.to_string() }
    }

    /// Formats a lease ID.
    pub(crate) fn format_lease_id(&self, id: i64) -> String {
        if self.hex { format!("{id:016x}") } else { id.to_string() }
    }

    /// Appends a response header in the `fields` format.
    pub(crate) fn write_header(&self, text: &mut Output, header: Option<&ResponseHeader>) {
        let ResponseHeader { cluster_id, member_id, revision, raft_term } = header.copied().unwrap_or_default();
        text.field("ClusterID", self.format_id(cluster_id));
        text.field("MemberID", self.format_id(member_id));
        if revision > 0 {
            text.field("Revision", revision);
        }
        text.field("RaftTerm", raft_term);
    }

    /// Appends a key-value pair in the `fields` format, with `prefix` before each field name.
    pub(crate) fn write_kv_fields(&self, text: &mut Output, prefix: &str, key: &Record) {
        let mut field = |name: &str, value: String| text.field(&format!("{prefix}{name}"), value);
        field("Key", quote(key.key()));
        field("CreateRevision", key.create_revision().to_string());
        field("ModRevision", key.mod_revision().to_string());
        field("Version", key.version().to_string());
        field("Value", quote(key.value()));
        field("Lease", self.format_lease_id(key.lease()));
    }

    /// Appends a key and its value, one per line.
    pub(crate) fn write_kv(&self, text: &mut Output, key: &Record) {
        let encode = |bytes: &[u8]| match self.hex {
            true => bytes.iter().flat_map(|byte| format!("\\x{byte:02x}").into_bytes()).collect(),
            false => bytes.to_vec(),
        };
        if !self.value_only {
            text.line(encode(key.key()));
        }
        text.line(encode(key.value()));
    }
}
