//! PEM decoding for certificate, CA and key files, with the rules of Go's `encoding/pem`.
//!
//! Unlike rustls's decoder, it returns blocks with any label, allows headers, and skips malformed
//! blocks.

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use kelson_base::config::text::{decode_lines, is_quote};

const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// The label of a certificate's block.
pub(crate) const CERTIFICATE: &str = "CERTIFICATE";

/// A decoded block.
pub(crate) struct Block {
    /// The text after `BEGIN`.
    pub label: String,
    pub der: Vec<u8>,
}

/// Returns the well-formed blocks of a file, in order.
pub(crate) fn blocks(file: &[u8]) -> Vec<Block> {
    let text = decode_lines(file);
    let (mut blocks, mut open, mut body) = (Vec::new(), None, String::new());
    let mut in_headers = false;
    for line in text.lines().map(|line| line.trim_end_matches([' ', '\t'])) {
        if let Some(rest) = line.strip_prefix("-----BEGIN ") {
            (open, in_headers) = (rest.strip_suffix("-----"), true);
            body.clear();
        } else if let Some(rest) = line.strip_prefix("-----END ") {
            if let Some(label) = open.take().filter(|label| rest.strip_suffix("-----") == Some(label))
                && let Ok(der) = BASE64.decode(&body)
            {
                blocks.push(Block { label: label.to_owned(), der });
            }
        } else if open.is_some() && !(in_headers && line.contains(':')) {
            in_headers = false;
            body.extend(line.split([' ', '\t']));
        }
    }
    blocks
}

/// Describes a file that lacks the expected block. The result contains no key material.
pub(crate) fn describe(file: &[u8]) -> String {
    let text = decode_lines(file);
    let blocks = blocks(file);
    match blocks.first() {
        _ if text.trim().is_empty() => "the file is empty".into(),
        _ if text.starts_with(is_quote) => "the file starts with a quote".into(),
        _ if text.matches("-----BEGIN").count() > blocks.len() => {
            "a PEM block is truncated, indented or malformed".into()
        }
        Some(block) => format!("the first PEM block is {:?}", block.label.chars().take(64).collect::<String>()),
        None => "the file is not PEM".into(),
    }
}
