//! The `pairs` checker: lists the pairs of a change and a rebuild that an `api` run lacks. The
//! result is unknown if the run could have had one of them.

use super::finding::Finding;
use crate::history::pairs::{Pairs, Rebuild};

/// Counts the confirmed pairs and names the others.
pub fn check(pairs: &Pairs) -> Finding {
    let mut finding = Finding::new("pairs");
    if let Some(text) = &pairs.interruption {
        finding.undecided(text.clone());
    }
    for rebuild in Rebuild::ALL {
        let missing = pairs.missing(rebuild);
        finding.checked += (pairs.confirmed.len() - missing.len()) as u64;
        if missing.is_empty() {
            continue;
        }
        let kinds = if missing.len() == pairs.confirmed.len() { "any change".into() } else { missing.join(", ") };
        let text = format!("no confirmed {} after {kinds}", rebuild.name());
        if pairs.required.contains(&rebuild) && missing.iter().any(|kind| !pairs.unsupported.contains(*kind)) {
            finding.undecided(text);
        } else {
            finding.omitted.push(text);
        }
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::finding::Judgement;

    #[test]
    fn missing_pair_is_named_and_is_unknown_only_if_it_was_possible() {
        let mut pairs = Pairs::default();
        pairs.confirmed.insert("key creation".into(), Rebuild::ALL.into());
        pairs.confirmed.insert("role deletion".into(), Rebuild::ALL[1..].iter().copied().collect());
        let finding = check(&pairs);
        assert_eq!(finding.checked, 7);
        assert_eq!(finding.judgement, Judgement::Valid);
        assert!(finding.to_string().contains("no confirmed snapshot install after role deletion"), "{finding}");
        pairs.required.insert(Rebuild::Install);
        assert_eq!(check(&pairs).judgement, Judgement::Unknown);
        pairs.unsupported.insert("role deletion".into());
        assert_eq!(check(&pairs).judgement, Judgement::Valid);
        pairs.interruption = Some("--overtime has run out".into());
        assert_eq!(check(&pairs).judgement, Judgement::Unknown);
    }
}
