//! Prints a JSON tree as YAML in kubectl's style. Unlike libyaml's emitter, it escapes
//! bidirectional controls, which a terminal acts on. Long lines are not folded, so that diffs stay small.

use kelson_base::escape;
use serde_json::{Map, Value};

/// Indentation can make the text far larger than the tree. Methods return `None` at this limit.
const TEXT_BYTES_MAX: usize = 16 << 20;
/// YAML requires `?` before a longer key.
const SIMPLE_KEY_BYTES_MAX: usize = 1000;
/// The words that YAML 1.1 does not read as strings.
const KEYWORDS: [&str; 17] =
    ["", "~", "=", "<<", "null", "true", "false", "y", "n", "yes", "no", "on", "off", ".nan", ".inf", "-.inf", "+.inf"];

pub(crate) fn print(object: &Map<String, Value>) -> Option<String> {
    let mut printer = Printer(String::new());
    printer.mapping(object, 0)?;
    printer.new_line(0)?;
    Some(printer.0)
}

/// Each method continues the current line, and does not end its last one.
struct Printer(String);

impl Printer {
    fn new_line(&mut self, indent: usize) -> Option<()> {
        self.0.push('\n');
        self.0 += &" ".repeat(indent);
        (self.0.len() <= TEXT_BYTES_MAX).then_some(())
    }

    fn mapping(&mut self, object: &Map<String, Value>, indent: usize) -> Option<()> {
        for (index, (key, value)) in object.iter().enumerate() {
            if index > 0 {
                self.new_line(indent)?;
            }
            let key = scalar(key);
            if key.len() > SIMPLE_KEY_BYTES_MAX {
                self.0 += &format!("? {key}");
                self.new_line(indent)?;
            } else {
                self.0 += &key;
            }
            self.0.push(':');
            let inner_indent = if value.is_array() { indent } else { indent + 2 };
            match value {
                Value::Object(entries) if !entries.is_empty() => self.new_line(inner_indent)?,
                Value::Array(items) if !items.is_empty() => self.new_line(inner_indent)?,
                _ => self.0.push(' '),
            }
            self.value(value, inner_indent)?;
        }
        Some(())
    }

    fn value(&mut self, value: &Value, indent: usize) -> Option<()> {
        match value {
            Value::Object(entries) if !entries.is_empty() => self.mapping(entries, indent)?,
            Value::Array(items) if !items.is_empty() => {
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        self.new_line(indent)?;
                    }
                    self.0 += "- ";
                    self.value(item, indent + 2)?;
                }
            }
            Value::String(text) if fits_block(text) => self.block(text, indent)?,
            Value::String(text) => self.0 += &scalar(text),
            other => self.0 += &other.to_string(),
        }
        Some(())
    }

    fn block(&mut self, text: &str, indent: usize) -> Option<()> {
        self.0 += if text.starts_with([' ', '\t', '\n']) { "|2" } else { "|" };
        if !text.ends_with('\n') {
            self.0.push('-');
        } else if text.ends_with("\n\n") {
            self.0.push('+');
        }
        for line in text.lines() {
            self.new_line(if line.is_empty() { 0 } else { indent })?;
            self.0 += line;
        }
        Some(())
    }
}

fn needs_escape(character: char) -> bool {
    escape::is_unsafe(character) || matches!(character, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Tabs are allowed, so that a file in a ConfigMap is still compared line by line.
fn fits_block(text: &str) -> bool {
    text.contains('\n') && !text.trim().is_empty() && !text.split(['\n', '\t']).any(|part| part.contains(needs_escape))
}

/// Formats a string on one line, with quotes only if it needs them.
fn scalar(text: &str) -> String {
    if text.contains(needs_escape) || resembles_other_type(text) {
        let escaped = |character: char| match character {
            '"' | '\\' | '\n' | '\r' | '\t' => character.escape_default().to_string(),
            _ if needs_escape(character) => format!("\\u{:04x}", u32::from(character)),
            _ => character.to_string(),
        };
        return format!("\"{}\"", text.chars().map(escaped).collect::<String>());
    }
    let has_syntax = text.starts_with(|first| " ,[]{}#&*!|>'\"%@`".contains(first))
        || ["- ", "? ", "---", "..."].iter().any(|start| text.starts_with(start))
        || matches!(text, "-" | "?")
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #");
    if has_syntax { format!("'{}'", text.replace('\'', "''")) } else { text.to_owned() }
}

/// Returns true if a parser may read the unquoted text as a keyword, a number or a date.
fn resembles_other_type(text: &str) -> bool {
    if KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text)) {
        return true;
    }
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !unsigned.starts_with(|first: char| first.is_ascii_digit() || first == '.') {
        return false;
    }
    let has_radix = matches!(unsigned.as_bytes(), [b'0', b'x' | b'X' | b'o' | b'O' | b'b' | b'B', digits @ ..]
        if digits.iter().all(|digit| digit.is_ascii_hexdigit() || *digit == b'_'));
    let is_date = text.find('-') == Some(4) && text.bytes().all(|byte| b"0123456789-+:.TtZ ".contains(&byte));
    // Colons separate the digits of a number in base 60.
    has_radix || is_date || unsigned.replace(['_', ':'], "").parse::<f64>().is_ok()
}
