//! Extracts Rust paths from code, including nested and multi-line `use` lists.

use crate::source::Source;

/// A path in the code.
pub struct Reference<'a> {
    /// The byte offset of the first segment.
    pub offset: usize,
    pub segments: Vec<&'a str>,
}

pub fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Parses the leading `a::b` or `a::{b, c::d}` of `text`, appends each path to `prefix`, and adds
/// it to `paths`. Returns the rest of the text.
pub fn parse<'a>(text: &'a str, prefix: &[&'a str], paths: &mut Vec<Vec<&'a str>>) -> &'a str {
    let (segment, rest) = text.split_at(text.find(|c| !is_identifier_char(c)).unwrap_or(text.len()));
    let path = [prefix, &[segment]].concat();
    match rest.strip_prefix("::") {
        // A trailing comma in a list.
        None if text.starts_with('}') => rest,
        None => {
            paths.push(path);
            rest
        }
        Some(rest) if !rest.starts_with('{') => parse(rest, &path, paths),
        Some(mut rest) => {
            // `rest` starts with the opening brace or a comma.
            while !rest.is_empty() && !rest.starts_with('}') {
                rest = parse(rest[1..].trim_start(), &path, paths);
                rest = &rest[rest.find([',', '}']).unwrap_or(rest.len())..];
            }
            rest.get(1..).unwrap_or_default()
        }
    }
}

/// Returns the paths in `code` whose first segment is `first`.
pub fn starting_with<'a>(code: &'a str, first: &str) -> Vec<Reference<'a>> {
    let mut references = Vec::new();
    for (offset, _) in code.match_indices(&format!("{first}::")) {
        if !code[..offset].trim_end_matches("::").ends_with(is_identifier_char) {
            let mut paths = Vec::new();
            parse(&code[offset..], &[], &mut paths);
            references.extend(paths.into_iter().map(|segments| Reference { offset, segments }));
        }
    }
    references
}

/// Returns the file's `crate::`, `super::` and `self::` paths, relative to the crate at `root`.
pub fn within_crate<'a>(source: &'a Source, root: &str) -> Vec<Reference<'a>> {
    let resolve = |reference: Reference<'a>| {
        let mut segments = source.module(root);
        for segment in reference.segments {
            match segment {
                "crate" => segments.clear(),
                "super" => {
                    segments.pop();
                }
                "self" => {}
                segment => segments.push(segment),
            }
        }
        Reference { offset: reference.offset, segments }
    };
    ["crate", "super", "self"].iter().flat_map(|first| starting_with(&source.code, first)).map(resolve).collect()
}

#[test]
fn every_form_of_path_is_resolved() {
    let code = "use super::{a::B, c::{self, D as E}};\nuse crate::{\n    x,\n};\nsuper::super::z(); my_crate::y();";
    let source = Source::new("src/server/raft/apply.rs", code);
    let paths: Vec<_> = within_crate(&source, "src/server").iter().map(|path| path.segments.join("::")).collect();
    assert_eq!(paths, ["x", "raft::a::B", "raft::c", "raft::c::D", "z"]);
}
