//! Answers in the formats of `--write-out`. What several commands show is here; the rest stands beside each command.

use std::fmt::Display;

use kelson::proto::Record;
use kelson::proto::etcdserverpb::ResponseHeader;
use prost::Message;

use super::json;
use crate::args::quote::quote;
use crate::args::{ExitError, Matches, exit, print};

/// The formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// For people.
    Simple,
    /// A name and a value a line.
    Fields,
    /// One object a line.
    Json,
    /// The answer as it came.
    Protobuf,
    /// In frames.
    Table,
}

/// How answers are to be shown.
#[derive(Clone, Copy)]
pub struct Printer {
    /// In this format.
    pub format: Format,
    /// Bytes and ids in hexadecimal.
    pub hex: bool,
    /// Of keys only what they hold.
    pub value_only: bool,
}

/// What is shown; keys and values may be any bytes.
#[derive(Default)]
pub struct Output(pub Vec<u8>);

impl Output {
    /// Adds some.
    pub fn push(&mut self, text: impl AsRef<[u8]>) {
        self.0.extend_from_slice(text.as_ref());
    }

    /// Adds a line.
    pub fn line(&mut self, text: impl AsRef<[u8]>) {
        self.push(text);
        self.0.push(b'\n');
    }

    /// Adds a name and its value, for [`Format::Fields`].
    pub fn field(&mut self, name: &str, value: impl Display) {
        self.line(format!("\"{name}\" : {value}"));
    }
}

impl Printer {
    /// As the flags ask.
    pub fn new(matches: &Matches) -> Result<Self, ExitError> {
        let format = match matches.text("write-out") {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return Err(ExitError::new(exit::FEATURE, "unsupported output format")),
        };
        Ok(Self { format, hex: matches.is_on("hex"), value_only: false })
    }

    /// When there is no such form of an answer.
    pub fn unsupported(&self) -> ExitError {
        let name = match self.format {
            Format::Simple => "simple",
            Format::Fields => "fields",
            Format::Json => "json",
            Format::Protobuf => "protobuf",
            Format::Table => "table",
        };
        ExitError::new(exit::FEATURE, format!("{name} not supported as output format"))
    }

    /// Prints an answer of the type `name`, of the package `etcdserverpb`. `simple` and `fields` are its forms that
    /// only it has.
    pub fn print<M: Message>(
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

    /// Prints an answer that says nothing but that something was done.
    pub fn print_ack<M: Message>(
        &self,
        name: &str,
        response: &M,
        header: Option<ResponseHeader>,
        message: String,
    ) -> Result<(), ExitError> {
        self.print(name, response, |text| text.line(message), Some(&|text| self.write_header(text, header.as_ref())))
    }

    /// An id of a member or a cluster.
    pub fn format_id(&self, id: u64) -> String {
        if self.hex { format!("{id:x}") } else { id.to_string() }
    }

    /// An id of a lease.
    pub fn format_lease_id(&self, id: i64) -> String {
        if self.hex { format!("{id:016x}") } else { id.to_string() }
    }

    /// The header among the fields.
    pub fn write_header(&self, text: &mut Output, header: Option<&ResponseHeader>) {
        let ResponseHeader { cluster_id, member_id, revision, raft_term } = header.copied().unwrap_or_default();
        text.field("ClusterID", self.format_id(cluster_id));
        text.field("MemberID", self.format_id(member_id));
        if revision > 0 {
            text.field("Revision", revision);
        }
        text.field("RaftTerm", raft_term);
    }

    /// A key among the fields; `before` stands before each name.
    pub fn write_kv_fields(&self, text: &mut Output, prefix: &str, key: &Record) {
        let mut field = |name: &str, value: String| text.field(&format!("{prefix}{name}"), value);
        field("Key", quote(key.key()));
        field("CreateRevision", key.create_revision().to_string());
        field("ModRevision", key.mod_revision().to_string());
        field("Version", key.version().to_string());
        field("Value", quote(key.value()));
        field("Lease", self.format_lease_id(key.lease()));
    }

    /// A key and what it holds, a line each.
    pub fn write_kv(&self, text: &mut Output, key: &Record) {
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
