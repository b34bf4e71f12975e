//! Gives this crate's unit tests the small tunables, and repeats some with the production values.

use kelson_base::tunable::{self, SCALE_VARIABLE, Tunable};

ctor::declarative::ctor! {
    #[ctor(unsafe)]
    fn use_test_scale() {
        tunable::use_test_scale();
    }
}

#[test]
fn values_follow_the_scale() {
    let expected = std::env::var(SCALE_VARIABLE).unwrap_or_else(|_| "small".to_owned());
    assert_eq!(Tunable::new("production", "small").get(), expected);
    assert_eq!(Tunable::small_in_simulation("production", "small").get(), expected);
}

/// These tests do not assume small sizes.
#[test]
fn selected_tests_pass_at_production_scale() {
    crate::test_util::assert_pass_at_production_scale(&[
        "values_follow_the_scale",
        "property::store_matches_the_model",
        "key_index::tests::",
        "records_round_trip_in_every_mode",
        "key_index::key_count_log::",
        "revisions_stay_ordered_across_runs",
        "etcd_snapshot_round_trips_through_writer",
        "conversion_matches_loading_and_rewriting",
        "failed_background_write_fails_every_sync",
        "transfer_applies_the_key_of_the_receiver",
        "tombstones_of_all_keys_fit_in_the_announced_space",
    ]);
}
