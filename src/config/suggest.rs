//! "Did you mean" suggestions for mistyped flags and commands.

/// Words within this edit distance of a name count as typos of that name.
const EDIT_DISTANCE_MAX: usize = 2;

/// Returns true if `word` is a likely typo or a prefix of `name`.
pub fn is_similar(word: &str, name: &str) -> bool {
    edit_distance(word, name) <= EDIT_DISTANCE_MAX || name.starts_with(word)
}

/// Returns ` (did you mean NAME?)` for the closest name, or an empty string if none is close.
pub fn did_you_mean<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let nearest = names.into_iter().map(|name| (edit_distance(word, name), name)).min();
    let nearest = nearest.filter(|(edits, name)| *edits <= EDIT_DISTANCE_MAX.min(name.len() / 2));
    nearest.map_or_else(String::new, |(_, name)| format!(" (did you mean {name}?)"))
}

/// Returns the Levenshtein distance between two words.
fn edit_distance(left: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().collect();
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (index, left_char) in left.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], index + 1);
        for (column, right_char) in right.iter().enumerate() {
            let substitution = diagonal + usize::from(left_char != *right_char);
            diagonal = row[column + 1];
            row[column + 1] = substitution.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[right.len()]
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
