//! Background tasks of a running member. `embed` starts and stops them.

pub mod compaction_hash;
pub mod compactor;
pub mod corrupt;
pub mod disk_usage;
pub mod idle_detector;
pub mod key_rotation;
pub mod prefix_stats;
pub mod retention;
pub mod scrub;
pub mod space_alarm;
