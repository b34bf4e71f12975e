//! What somebody may have meant who wrote a name that there is not.

/// Names that differ by so many letters are taken for slips.
const SLIPS_MAX: usize = 2;

/// Whether one word may be a slip for the other, or its beginning.
pub fn is_near(word: &str, name: &str) -> bool {
    distance(word, name) <= SLIPS_MAX || name.starts_with(word)
}

/// ` (did you mean NAME?)`, if one of the names is near.
pub fn meant<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let nearest = names.into_iter().map(|name| (distance(word, name), name)).min();
    let nearest = nearest.filter(|(slips, name)| *slips <= SLIPS_MAX.min(name.len() / 2));
    nearest.map_or_else(String::new, |(_, name)| format!(" (did you mean {name}?)"))
}

/// How many letters to put in, take out or change to make one word of the other.
fn distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (at, letter) in one.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], at + 1);
        for (column, seen) in other.iter().enumerate() {
            let change = diagonal + usize::from(letter != *seen);
            diagonal = row[column + 1];
            row[column + 1] = change.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[other.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_is_meant_unless_all_are_far() {
        let meant = |word: &str| meant(word, ["top", "explain", "version", "verify"]);
        assert_eq!(meant("verison"), " (did you mean version?)");
        assert_eq!(meant("verfy"), " (did you mean verify?)");
        assert_eq!((meant("xyz").as_str(), meant("").as_str()), ("", ""));
        assert!(is_near("gte", "get") && is_near("expl", "explain") && !is_near("put", "explain"));
    }
}
