//! Extracts string literals from Rust source, so that documented messages can be checked against
//! them.

/// Prefixes that are added to error messages before they reach clients.
const PREFIXES: [&str; 3] = ["etcdserver: ", "etcdserver: mvcc: ", "auth: "];

/// A string literal.
pub struct Literal {
    /// The literal's value, with `…` in place of each format placeholder.
    pub text: String,
    /// True if the literal is a `thiserror` message.
    pub is_error: bool,
}

/// Returns the string literals in `source`, skipping comments and raw strings.
pub fn literals(source: &str) -> Vec<Literal> {
    let mut found = Vec::new();
    let mut rest = source;
    while let Some(at) = rest.find(['"', '\'', '/', 'r']) {
        let (before, here) = rest.split_at(at);
        let is_word = before.ends_with(|c: char| c.is_alphanumeric() || c == '_');
        let length = if here.starts_with("//") {
            here.find('\n').unwrap_or(here.len())
        } else if let Some(string) = here.strip_prefix('"') {
            let end = end_of_string(string);
            found.push(Literal { text: normalize(&string[..end]), is_error: is_error_attribute(source, here) });
            end + 2
        } else if here.starts_with("r\"") && !is_word || here.starts_with("r#\"") {
            let end = if here.starts_with("r#") { "\"#" } else { "\"" };
            let from = here.find('"').unwrap_or_default() + 1;
            from + here[from..].find(end).unwrap_or_default() + end.len()
        } else if here.starts_with("'\\") {
            // An escaped character literal.
            3 + here[3..].find('\'').unwrap_or_default()
        } else if here.starts_with("'\"'") {
            3
        } else {
            1
        };
        rest = &here[length.min(here.len())..];
    }
    found
}

fn end_of_string(string: &str) -> usize {
    let mut is_escaped = false;
    let end = string.char_indices().find(|(_, c)| {
        let ends = *c == '"' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        ends
    });
    end.map_or(string.len(), |(at, _)| at)
}

fn is_error_attribute(source: &str, here: &str) -> bool {
    source[..source.len() - here.len()].trim_end().ends_with("#[error(")
}

/// Unescapes a literal and replaces its format placeholders with `…`.
fn normalize(source: &str) -> String {
    let mut text = String::new();
    let mut chars = source.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some('\n') => while chars.next_if(|c| c.is_whitespace()).is_some() {},
                Some('n') => text.push('\n'),
                Some(c) => text.push(c),
                None => {}
            },
            '{' if chars.next_if_eq(&'{').is_some() => text.push('{'),
            '{' => {
                while chars.next().is_some_and(|c| c != '}') {}
                text.push('…');
            }
            c => text.push(c),
        }
    }
    text
}

/// Returns true if the documented `error` matches the start of the literal `text`. In `error`, `…`
/// is a wildcard.
pub fn quotes(error: &str, text: &str) -> bool {
    let begins = |error: &str| {
        let mut rest = text;
        for (number, part) in error.split('…').enumerate() {
            // Only the first part is anchored.
            let found =
                if number == 0 { rest.strip_prefix(part) } else { rest.find(part).map(|at| &rest[at + part.len()..]) };
            match found {
                Some(after) => rest = after,
                None => return false,
            }
        }
        error.ends_with('…') || rest.trim().is_empty() || rest.starts_with([':', ';', '…'])
    };
    begins(error) || PREFIXES.iter().any(|prefix| error.strip_prefix(prefix).is_some_and(begins))
}

#[test]
fn literals_are_extracted_and_matched_ignoring_placeholders() {
    let source = "// \"no\"\n#[error(\"file {} is \\\"bad\\\": {source}\")]\nlet a = ('\"', '\\'', r\"x\", \"two \\\n    lines\");";
    let found = literals(source);
    let texts: Vec<_> = found.iter().map(|literal| (&*literal.text, literal.is_error)).collect();
    assert_eq!(texts, [("file … is \"bad\": …", true), ("two lines", false)]);
    assert!(quotes("file … is \"bad\"", &found[0].text) && quotes("file … is …", &found[0].text));
    assert!(!quotes("file … was …", &found[0].text) && !quotes("two", &found[1].text));
}
