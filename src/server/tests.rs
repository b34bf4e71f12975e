//! Gives this crate's unit tests the small tunables, and repeats some with the production values.

use kelson_base::tunable;

ctor::declarative::ctor! {
    #[ctor(unsafe)]
    fn use_test_scale() {
        tunable::use_test_scale();
    }
}

/// These tests do not assume small sizes.
#[test]
#[cfg(feature = "full")]
fn selected_tests_pass_at_production_scale() {
    kelson_store::test_util::assert_pass_at_production_scale(&[
        "snapshot_install_is_atomic_across_crashes",
        "raft_resumes_after_interrupted_snapshot_install",
    ]);
}
