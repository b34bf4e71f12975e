//! The retry policy for a service that may be down for long, such as an object store. Waits for a
//! leader or a local disk poll at a short, fixed interval instead.

use std::time::Duration;

use backon::ExponentialBuilder;

/// Returns delays that double from `min` up to `max`, and never end.
pub const fn doubling(min: Duration, max: Duration) -> ExponentialBuilder {
    ExponentialBuilder::new().with_min_delay(min).with_max_delay(max).without_max_times()
}
