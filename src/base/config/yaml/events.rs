//! Safe access to libyaml's event parser, for `yaml`. etcd's parser is a port of the same library.
//!
//! Serde front ends cannot replace it: they resolve scalars by YAML 1.2 and drop the source text.

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::ops::Range;

/// A parser event with its position.
pub(crate) struct Event {
    pub kind: Kind,
    pub anchor: Option<String>,
    /// Line number, from 1.
    pub line: usize,
    /// Byte range in the source.
    pub span: Range<usize>,
}

/// The events that make up a document.
pub(crate) enum Kind {
    Scalar { text: String, tag: Option<String>, is_plain: bool },
    Alias(String),
    SequenceStart,
    MappingStart,
    End,
}

/// A syntax error.
pub(crate) struct Error {
    /// Line number, from 1.
    pub line: usize,
    pub problem: String,
}

/// Parses all documents, with collections nested at most `depth_max` deep.
#[expect(unsafe_code, reason = "libyaml has a C-style interface")]
pub(crate) fn documents(source: &str, depth_max: usize) -> Result<Vec<Event>, Error> {
    let (mut parser, mut event) = (MaybeUninit::<libyaml_rs::yaml_parser_t>::uninit(), MaybeUninit::uninit());
    let (parser, event) = (parser.as_mut_ptr(), event.as_mut_ptr());
    let (mut events, mut depth) = (Vec::new(), 0);
    // SAFETY: The parser is initialized first, never moves, and is deleted before `source` can go
    // away. An event is read only after a successful parse, and deleted once.
    unsafe {
        assert!(libyaml_rs::yaml_parser_initialize(parser).ok, "initialization only allocates");
        libyaml_rs::yaml_parser_set_encoding(parser, libyaml_rs::YAML_UTF8_ENCODING);
        libyaml_rs::yaml_parser_set_input_string(parser, source.as_ptr(), source.len() as u64);
        let result = loop {
            if !libyaml_rs::yaml_parser_parse(parser, event).ok {
                break Err(syntax_error(&*parser, source));
            }
            let (kind, line) = ((*event).type_, (*event).start_mark.line as usize + 1);
            events.extend(copy_event(&*event));
            libyaml_rs::yaml_event_delete(event);
            match kind {
                libyaml_rs::YAML_STREAM_END_EVENT => break Ok(()),
                libyaml_rs::YAML_SEQUENCE_START_EVENT | libyaml_rs::YAML_MAPPING_START_EVENT => depth += 1,
                libyaml_rs::YAML_SEQUENCE_END_EVENT | libyaml_rs::YAML_MAPPING_END_EVENT => depth -= 1,
                _ => {}
            }
            if depth > depth_max {
                break Err(Error { line, problem: format!("more than {depth_max} levels of nesting") });
            }
        };
        libyaml_rs::yaml_parser_delete(parser);
        result.map(|()| events)
    }
}

/// # Safety
/// The event must come from the parser and not be deleted.
#[expect(unsafe_code, reason = "libyaml has a C-style interface")]
unsafe fn copy_event(event: &libyaml_rs::yaml_event_t) -> Option<Event> {
    // SAFETY: The event type selects the union field, whose strings live as long as the event.
    let (kind, anchor) = unsafe {
        match event.type_ {
            libyaml_rs::YAML_SCALAR_EVENT => {
                let scalar = event.data.scalar;
                let bytes = std::slice::from_raw_parts(scalar.value, scalar.length as usize);
                let (text, tag) = (String::from_utf8_lossy(bytes).into_owned(), copy_string(scalar.tag));
                (Kind::Scalar { text, tag, is_plain: scalar.plain_implicit }, copy_string(scalar.anchor))
            }
            libyaml_rs::YAML_ALIAS_EVENT => {
                (Kind::Alias(copy_string(event.data.alias.anchor).unwrap_or_default()), None)
            }
            libyaml_rs::YAML_SEQUENCE_START_EVENT => {
                (Kind::SequenceStart, copy_string(event.data.sequence_start.anchor))
            }
            libyaml_rs::YAML_MAPPING_START_EVENT => (Kind::MappingStart, copy_string(event.data.mapping_start.anchor)),
            libyaml_rs::YAML_SEQUENCE_END_EVENT | libyaml_rs::YAML_MAPPING_END_EVENT => (Kind::End, None),
            _ => return None,
        }
    };
    let span = event.start_mark.index as usize..event.end_mark.index as usize;
    Some(Event { kind, anchor, line: event.start_mark.line as usize + 1, span })
}

#[expect(unsafe_code, reason = "libyaml has a C-style interface")]
fn syntax_error(parser: &libyaml_rs::yaml_parser_t, source: &str) -> Error {
    // SAFETY: libyaml sets both to null or to a string literal.
    let (problem, context) = unsafe { (copy_string(parser.problem.cast()), copy_string(parser.context.cast())) };
    let mut problem = problem.unwrap_or_default();
    if let Some(context) = context {
        problem = format!("{problem} {context} that starts on line {}", parser.context_mark.line + 1);
    }
    let lines_before = if parser.error == libyaml_rs::YAML_READER_ERROR {
        source.bytes().take(parser.problem_offset as usize).filter(|&byte| byte == b'\n').count()
    } else {
        parser.problem_mark.line as usize
    };
    Error { line: lines_before + 1, problem }
}

/// # Safety
/// The pointer must be null or point to a NUL-terminated string.
#[expect(unsafe_code, reason = "libyaml has a C-style interface")]
unsafe fn copy_string(pointer: *const u8) -> Option<String> {
    // SAFETY: The caller guarantees the terminator.
    (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer.cast()) }.to_string_lossy().into_owned())
}
