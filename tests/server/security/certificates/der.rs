//! A DER writer. Unlike rcgen, it can produce nonconforming certificates.

pub const NULL: [u8; 2] = [5, 0];
pub const TRUE: [u8; 3] = [1, 1, 0xff];

pub fn element(tag: u8, contents: impl AsRef<[u8]>) -> Vec<u8> {
    let header = match u16::try_from(contents.as_ref().len()).unwrap().to_be_bytes() {
        [0, low @ 0..=0x7f] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header, contents.as_ref()].concat()
}

pub fn sequence(items: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    element(0x30, Vec::from_iter(items).concat())
}

/// An integer from -128 to 127, or nothing for empty text.
pub fn integer(tag: u8, decimal: &str) -> Vec<u8> {
    if decimal.is_empty() { Vec::new() } else { element(tag, decimal.parse::<i8>().unwrap().to_be_bytes()) }
}

pub fn oid(dotted: &str) -> Vec<u8> {
    let arcs: Vec<u64> = dotted.split('.').map(|arc| arc.parse().unwrap()).collect();
    let mut bytes = vec![(arcs[0] * 40 + arcs[1]) as u8];
    for &arc in &arcs[2..] {
        bytes.extend((1..=arc.max(1).ilog2() / 7).rev().map(|digit| (arc >> (7 * digit)) as u8 | 0x80));
        bytes.push(arc as u8 & 0x7f);
    }
    element(6, bytes)
}

pub fn hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}
