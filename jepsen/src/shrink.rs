//! Test-case minimization: delta debugging for lists, and halving for numbers.
//!
//! An oracle decides whether a candidate still fails. It may be a checker or a run that takes
//! minutes. The oracle handles its own retries and returns false once its budget is spent, so the
//! best result so far stands.

use std::ops::AsyncFnMut;

/// Zeller's ddmin. Returns a failing subsequence of `items` from which no single item can be
/// removed, provided that the oracle is reliable. `items` itself must fail.
pub async fn ddmin<T: Clone, E>(items: &[T], mut fails: impl AsyncFnMut(&[T]) -> Result<bool, E>) -> Result<Vec<T>, E> {
    let mut items = items.to_vec();
    // Often the failure depends on none of the items.
    if !items.is_empty() && fails(&[]).await? {
        return Ok(Vec::new());
    }
    let mut parts = 2;
    while items.len() >= 2 {
        let size = items.len().div_ceil(parts);
        let mut smaller = None;
        for start in (0..items.len()).step_by(size) {
            let part = &items[start..(start + size).min(items.len())];
            if part.len() < items.len() && fails(part).await? {
                smaller = Some((part.to_vec(), 2));
                break;
            }
        }
        // With two parts, each complement is the other part, which was already tested.
        if smaller.is_none() && parts > 2 {
            for start in (0..items.len()).step_by(size) {
                let rest: Vec<T> =
                    items[..start].iter().chain(&items[(start + size).min(items.len())..]).cloned().collect();
                if fails(&rest).await? {
                    smaller = Some((rest, (parts - 1).max(2)));
                    break;
                }
            }
        }
        match smaller {
            Some((found, next)) => (items, parts) = (found, next),
            None if parts >= items.len() => break,
            None => parts = (2 * parts).min(items.len()),
        }
    }
    Ok(items)
}

/// Returns `least` if it fails. Otherwise halves `value` while the result fails and stays above
/// `least`. `value` itself must fail.
pub async fn lower<E>(
    mut value: u64,
    least: u64,
    mut fails: impl AsyncFnMut(u64) -> Result<bool, E>,
) -> Result<u64, E> {
    if value <= least || fails(least).await? {
        return Ok(value.min(least));
    }
    while value / 2 > least && fails(value / 2).await? {
        value /= 2;
    }
    Ok(value)
}

/// Removes items, last first, while the remainder still fails, using at most `questions_max` oracle
/// calls. Intended for fast oracles such as checkers.
pub fn greedy<T: Clone>(items: &[T], questions_max: usize, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut items = items.to_vec();
    let mut questions = 0;
    // Remove ever smaller chunks, down to single items. Repeat until nothing more can be removed.
    let mut size = (items.len() / 2).max(1);
    loop {
        let mut removed = false;
        let mut end = items.len();
        while end > 0 && questions < questions_max {
            let start = end.saturating_sub(size);
            let rest: Vec<T> = items[..start].iter().chain(&items[end..]).cloned().collect();
            questions += 1;
            if fails(&rest) {
                items = rest;
                removed = true;
            }
            end = start;
        }
        if questions >= questions_max || (size == 1 && !removed) {
            return items;
        }
        size = (size / 2).max(1);
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Runs ddmin on `0..count`. Returns the remaining items and the number of oracle calls.
    fn shrink(count: u32, fails: impl Fn(&[u32]) -> bool) -> (Vec<u32>, usize) {
        let items: Vec<u32> = (0..count).collect();
        let mut asked = 0;
        let oracle = async |part: &[u32]| {
            asked += 1;
            Ok::<_, !>(fails(part))
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let Ok(left) = runtime.block_on(ddmin(&items, oracle));
        (left, asked)
    }

    #[test]
    fn ddmin_keeps_exactly_the_required_items() {
        for needed in [vec![0], vec![31], vec![3, 17], vec![0, 1, 31], vec![5, 6, 7, 20, 30]] {
            let (left, asked) = shrink(32, |part| needed.iter().all(|one| part.contains(one)));
            assert_eq!(left, needed);
            assert!(asked < 200, "{asked} oracle calls for {needed:?}");
        }
    }

    #[test]
    fn unconditional_failure_shrinks_to_empty() {
        assert_eq!(shrink(10, |_| true), (vec![], 1));
    }

    #[test]
    fn ddmin_keeps_one_of_several_causes() {
        let (left, _) = shrink(20, |part| part.contains(&4) || (part.contains(&9) && part.contains(&11)));
        assert!(left == [4] || left == [9, 11], "{left:?}");
    }

    #[test]
    fn ddmin_preserves_order() {
        // Any three items fail, but no two do.
        let (left, _) = shrink(9, |part| part.len() >= 3 && part.is_sorted());
        assert_eq!(left.len(), 3);
        assert!(left.is_sorted());
    }

    #[test]
    fn exhausted_oracle_yields_best_result_so_far() {
        let mut budget = 6;
        let oracle = async |part: &[u32]| {
            if budget == 0 {
                return Ok::<_, !>(false);
            }
            budget -= 1;
            Ok(part.contains(&12))
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let items: Vec<u32> = (0..16).collect();
        let Ok(left) = runtime.block_on(ddmin(&items, oracle));
        assert!(left.contains(&12) && left.len() < 16, "{left:?}");
    }

    #[test]
    fn lower_halves_while_failing() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let from = |value, least, limit| {
            let oracle = async |value: u64| Ok::<_, !>(value >= limit);
            let Ok(found) = runtime.block_on(lower(value, least, oracle));
            found
        };
        assert_eq!((from(500, 1, 100), from(500, 1, 0), from(10, 1, 10), from(3, 5, 0)), (125, 1, 10, 3));
    }

    #[test]
    fn greedy_is_minimal_and_respects_call_limit() {
        let items: Vec<u32> = (0..200).collect();
        let needed = |part: &[u32]| [7, 80, 199].iter().all(|one| part.contains(one));
        assert_eq!(greedy(&items, 2000, needed), [7, 80, 199]);
        let mut asked = 0;
        let left = greedy(&items, 10, |part| {
            asked += 1;
            needed(part)
        });
        assert!(asked <= 10 && needed(&left));
    }
}
