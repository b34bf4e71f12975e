//! Parses JSON scalars as Go's `protojson` does. Used by `request`.

use std::borrow::Cow;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};

const BASE64: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
static STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64);
static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64);

/// The content of a string token; `None` for other tokens and for invalid Unicode.
pub(crate) fn string(token: &[u8]) -> Option<Cow<'_, str>> {
    let content = token.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    if content.contains(&b'\\') {
        return serde_json::from_slice(token).ok().map(Cow::Owned);
    }
    str::from_utf8(content).ok().map(Cow::Borrowed)
}

/// Base64 in either alphabet, with optional padding and line breaks.
pub(crate) fn bytes(token: &[u8]) -> Option<Vec<u8>> {
    let text = string(token)?;
    STANDARD.decode(&*text).ok().or_else(|| {
        let text = text.replace(['\r', '\n'], "");
        STANDARD.decode(&text).or_else(|_| URL_SAFE.decode(&text)).ok()
    })
}

/// An integer in any JSON number notation, quoted or not. It never passes through a float, which
/// would round lease and member IDs.
pub(crate) fn integer<T: TryFrom<i128>>(token: &[u8]) -> Option<T> {
    let text = string(token).or_else(|| str::from_utf8(token).ok().map(Cow::Borrowed))?;
    text.parse().ok().or_else(|| scientific(&text))?.try_into().ok()
}

fn scientific(text: &str) -> Option<i128> {
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if ![whole, fraction, exponent.strip_prefix(['+', '-']).unwrap_or(exponent)].into_iter().all(is_digits) {
        return None;
    }
    let digits = [whole, fraction].concat();
    let digits = digits.trim_end_matches('0');
    if digits.is_empty() {
        return Some(0);
    }
    // A negative count means that a fraction remains.
    let zeros = i64::from(exponent.parse::<i32>().ok()?) + whole.len() as i64 - digits.len() as i64;
    digits.parse::<i128>().ok()?.checked_mul(sign * 10_i128.checked_pow(zeros.try_into().ok()?)?)
}
