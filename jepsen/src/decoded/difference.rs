//! Finds the fields in which a message differs from the expected one.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::Value;

/// One field with both of its values.
#[derive(Debug)]
pub struct Difference {
    /// The field, such as `kvs["a"].lease`.
    pub path: String,
    /// The server's value.
    pub got: Value,
    /// The right value.
    pub expected: Value,
    /// The key of the innermost key-value pair around the field.
    pub key: Option<Value>,
}

impl fmt::Display for Difference {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, got, expected, .. } = self;
        if got.to_string() == expected.to_string() {
            // The short forms end before the difference.
            write!(to, "{path}: got {got:#}, expected {expected:#}")
        } else {
            write!(to, "{path}: got {got}, expected {expected}")
        }
    }
}

/// Returns all differing fields.
pub fn differences(got: &Value, expected: &Value) -> Vec<Difference> {
    compare("", None, got, expected)
}

/// Describes the first differing field of two items of a history, which are called `name`.
pub fn first_difference(name: &str, got: &impl Serialize, expected: &impl Serialize) -> String {
    match &compare(name, None, &Value::of(got), &Value::of(expected))[..] {
        [] => format!("{name}: no field differs"),
        [only] => only.to_string(),
        [first, rest @ ..] => format!("{first} (the first of {} differences)", rest.len() + 1),
    }
}

fn compare(path: &str, key: Option<&Value>, got: &Value, expected: &Value) -> Vec<Difference> {
    let key = key_of(expected).or(key_of(got)).or(key);
    match (got, expected) {
        _ if got == expected => Vec::new(),
        (Value::Message(got_fields), Value::Message(fields)) => {
            let extra = got_fields.iter().filter(|(name, _)| expected.field(name).is_none());
            let of_field = |(name, value): &(String, Value)| {
                let absent = default_of(value);
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                compare(&path, key, got.field(name).unwrap_or(&absent), expected.field(name).unwrap_or(&absent))
            };
            // If a transaction took the wrong branch, its other fields differ only for that reason.
            let mut fields: Vec<_> = fields.iter().chain(extra).collect();
            fields.sort_by_key(|(name, _)| name != "succeeded");
            fields.into_iter().flat_map(of_field).collect()
        }
        (Value::List(got), Value::List(expected)) => compare_lists(path, got, expected),
        _ => vec![Difference { path: path.into(), got: got.clone(), expected: expected.clone(), key: key.cloned() }],
    }
}

/// Pairs the items by identity, so that one missing key does not make all later ones differ.
fn compare_lists(path: &str, got: &[Value], expected: &[Value]) -> Vec<Difference> {
    let nothing = Value::nothing();
    let mut pairs: BTreeMap<String, (usize, [&Value; 2])> = BTreeMap::new();
    for (side, items) in [got, expected].into_iter().enumerate() {
        for (index, item) in items.iter().enumerate() {
            let name = identity(item).unwrap_or_else(|| index.to_string());
            pairs.entry(name).or_insert((index, [&nothing; 2])).1[side] = item;
        }
    }
    let mut pairs = Vec::from_iter(pairs);
    pairs.sort_by_key(|(_, (index, _))| *index);
    let mut found = Vec::new();
    for (name, (_, [got, expected])) in pairs {
        found.extend(compare(&format!("{path}[{name}]"), None, got, expected));
    }
    if found.is_empty() {
        // The lists have the same items, but in another order or with a duplicate.
        let index = got.iter().zip(expected).take_while(|(a, b)| a == b).count();
        let [got, expected] = [got, expected].map(|items| items.get(index).unwrap_or(&nothing));
        return compare(&format!("{path}[{index}]"), None, got, expected);
    }
    found
}

fn key_of(item: &Value) -> Option<&Value> {
    item.field("kv").unwrap_or(item).field("key")
}

fn identity(item: &Value) -> Option<String> {
    if let Some(revision) = item.field("kv").and_then(|kv| kv.field("mod_revision")) {
        return Some(format!("{} at revision {revision}", key_of(item)?));
    }
    match item {
        Value::Message(_) => key_of(item).or(item.field("ID")).map(Value::to_string),
        _ => Some(item.to_string()),
    }
}

fn default_of(value: &Value) -> Value {
    match value {
        Value::Scalar { default, .. } => Value::Scalar { text: (*default).into(), default },
        Value::Bytes(_) => Value::Bytes(Vec::new()),
        Value::List(_) => Value::List(Vec::new()),
        Value::Message(_) => Value::nothing(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_the_field_with_both_values() {
        let expected = json!([{"key": "a"}, {"key": "b", "lease": 7}]);
        let of = |got| first_difference("kvs", &got, &expected);
        assert_eq!(of(json!([{"key": "a"}, {"key": "b"}])), r#"kvs["b"].lease: got 0, expected 7"#);
        assert_eq!(of(json!([expected[1]])), r#"kvs["a"]: got nothing, expected {key: "a"}"#);
        assert_eq!(of(json!([expected[0], expected[1], expected[0]])), r#"kvs[2]: got {key: "a"}, expected nothing"#);
        assert!(of(json!([expected[1], expected[0]])).starts_with(r#"kvs[0].key: got "b", expected "a""#));
    }

    #[test]
    fn long_values_are_not_cut_before_their_difference() {
        let [got, expected] = ["x", "y"].map(|end| "a".repeat(200) + end);
        let text = first_difference("value", &got, &expected);
        assert!(text.contains(&got) && text.contains(&expected), "{text}");
    }
}
