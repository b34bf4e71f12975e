//! Parses the sizes in kelson's own flags, as Kubernetes quantities and `GOMEMLIMIT` write them.

use super::{RANGE_ERROR, parse_uint, without_leading_zeros};

const EXPECTED: &str = "expected a whole number, or a size such as 500MiB or 2GiB";

/// Parses a size in bytes, such as `4194304`, `2G`, `2Gi` or `1.5GiB`. Units with an `i` are powers
/// of 1024, and the others are powers of 1000.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    if let Ok(bytes) = parse_uint(without_leading_zeros(text)) {
        return Ok(bytes);
    }
    let lower = text.to_ascii_lowercase();
    let (number, unit) = split_unit(&lower);
    let bytes = match number.split_once('.') {
        None => u128::from(parse_uint(without_leading_zeros(number)).map_err(|_| EXPECTED)?) * unit,
        Some((whole, fraction)) if unit > 1 => scale_decimal(whole, fraction, unit).ok_or(EXPECTED)?,
        Some(_) => return Err(EXPECTED.into()),
    };
    u64::try_from(bytes).map_err(|_| format!("{RANGE_ERROR}: expected at most {} bytes", u64::MAX))
}

/// Splits lowercase text into its number and the bytes in its unit.
fn split_unit(text: &str) -> (&str, u128) {
    let text = text.strip_suffix('b').unwrap_or(text);
    let (rest, base) = text.strip_suffix('i').map_or((text, 1000_u128), |rest| (rest, 1024));
    let mut prefixes = "kmgt".chars().zip(1..);
    let split = prefixes.find_map(|(prefix, power)| Some((rest.strip_suffix(prefix)?.trim_end(), base.pow(power))));
    split.unwrap_or((text, 1))
}

/// Rounds up, because 0 has a special meaning in every flag.
fn scale_decimal(whole: &str, fraction: &str, unit: u128) -> Option<u128> {
    let digits = Some(format!("{whole}{fraction}")).filter(|digits| !digits.starts_with('+'))?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    Some(digits.parse::<u128>().ok()?.checked_mul(unit)?.div_ceil(divisor))
}
