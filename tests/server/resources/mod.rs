//! Members that are short of disk space or memory.

mod disk;
mod disk_pressure;
mod memory;
mod os_limits;
