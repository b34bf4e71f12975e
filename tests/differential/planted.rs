//! Corrupts responses on purpose (`--plant`) to verify that the comparison detects differences.

use serde_json::{Map, Value, json};
use test_support::random::Random;

/// Changes one randomly chosen leaf value in a response.
pub fn corrupt_response(answer: &mut Value, random: &mut Random) {
    let leaves = leaves(answer);
    let mut left = random.below(leaves.max(1));
    if leaves == 0 || !change(answer, &mut left) {
        *answer = json!({"spoiled": answer.take()});
    }
}

fn leaves(value: &Value) -> usize {
    match value {
        Value::Object(object) => object.values().map(leaves).sum(),
        Value::Array(list) => list.iter().map(leaves).sum(),
        _ => 1,
    }
}

/// Skips `left` leaves and changes the next one. Returns true once a leaf has been changed.
fn change(value: &mut Value, left: &mut usize) -> bool {
    match value {
        Value::Object(object) => object.values_mut().any(|value| change(value, left)),
        Value::Array(list) => list.iter_mut().any(|value| change(value, left)),
        _ if *left > 0 => {
            *left -= 1;
            false
        }
        leaf => {
            *leaf = match &*leaf {
                Value::Bool(bool) => json!(!bool),
                // Change the number by more than any tolerance.
                Value::Number(number) => json!(number.as_i64().unwrap_or(0) ^ (1 << 40)),
                Value::String(text) => json!(format!("{text}\u{1}")),
                _ => Value::Object(Map::from_iter([("spoiled".to_owned(), json!(true))])),
            };
            true
        }
    }
}
