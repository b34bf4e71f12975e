//! "Did you mean" suggestions for mistyped flags and commands.

use strsim::levenshtein;

/// Words within this edit distance of a name count as typos of that name.
const EDIT_DISTANCE_MAX: usize = 2;

/// Returns true if `word` is a likely typo or a prefix of `name`.
pub fn is_similar(word: &str, name: &str) -> bool {
    levenshtein(word, name) <= EDIT_DISTANCE_MAX || name.starts_with(word)
}

/// Returns ` (did you mean NAME?)` for the closest name, or an empty string if none is close.
pub fn did_you_mean<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let nearest = names.into_iter().map(|name| (levenshtein(word, name), name)).min();
    let nearest = nearest.filter(|(edits, name)| *edits <= EDIT_DISTANCE_MAX.min(name.len() / 2));
    nearest.map_or_else(String::new, |(_, name)| format!(" (did you mean {name}?)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_closest_name_within_limit() {
        let hint = |word: &str| did_you_mean(word, ["top", "explain", "version", "verify"]);
        assert_eq!(hint("verison"), " (did you mean version?)");
        assert_eq!(hint("verfy"), " (did you mean verify?)");
        assert_eq!((hint("xyz").as_str(), hint("").as_str()), ("", ""));
        assert!(is_similar("gte", "get") && is_similar("expl", "explain") && !is_similar("put", "explain"));
    }
}
