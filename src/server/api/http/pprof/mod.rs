//! `/debug/pprof/`, enabled by `--enable-pprof`: CPU profiles for `go tool pprof`. etcd's other
//! profiles describe the Go runtime and have no equivalent here.

use std::collections::HashMap;
use std::io::Write;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use http::StatusCode;
use http::header::{CONTENT_DISPOSITION, HeaderValue};
use kelson_base::config::without_passwords;
use kelson_base::proto::profile as pb;
use kelson_base::{blocking, member_scope};
use pprof::{ProfilerGuard, ProfilerGuardBuilder, Report, Symbol};
use prost::Message;

use super::response::{self, HttpResponse, Query};

/// Path prefix of the endpoints.
pub(crate) const PATH: &str = "/debug/pprof";
/// Sampling frequency; the same as Go's.
const SAMPLES_PER_SECOND: i32 = 100;
/// Profile duration if the request has no `seconds` parameter.
const SECONDS_DEFAULT: u64 = 30;
const SECONDS_MAX: u64 = 600;
/// Libraries in which samples are skipped, because the unwinder could deadlock on a lock that they
/// hold.
const UNWIND_BLOCKLIST: [&str; 4] = ["libc", "libgcc", "pthread", "vdso"];

const INDEX: &str = "<html><head><title>/debug/pprof/</title></head><body>\n\
     <a href=\"profile?seconds=30\">profile</a>: CPU profile, for go tool pprof<br>\n\
     <a href=\"cmdline\">cmdline</a>: the command line<br>\n</body></html>\n";

/// Handles a path under [`PATH`].
pub(crate) async fn handle(path: &str, query: &Query) -> HttpResponse {
    match path.strip_prefix(PATH).unwrap_or_default() {
        "" | "/" => response::typed(INDEX, "text/html; charset=utf-8"),
        "/cmdline" => response::text(without_passwords(&std::env::args_os().collect::<Vec<_>>()).join("\0")),
        "/profile" => {
            let requested = query.values("seconds").next().and_then(|text| text.parse().ok());
            let seconds = requested.filter(|&seconds| seconds > 0).unwrap_or(SECONDS_DEFAULT).min(SECONDS_MAX);
            match cpu_profile(Duration::from_secs(seconds)).await {
                Ok(profile) => {
                    let mut response = response::typed(profile, "application/octet-stream");
                    let name = HeaderValue::from_static("attachment; filename=\"profile\"");
                    response.headers_mut().insert(CONTENT_DISPOSITION, name);
                    response
                }
                Err(reason) => {
                    let text = format!("Could not enable CPU profiling: {reason}");
                    response::error(StatusCode::INTERNAL_SERVER_ERROR, &text)
                }
            }
        }
        _ => response::error(StatusCode::NOT_FOUND, "Unknown profile: only profile and cmdline are available"),
    }
}

/// Samples the whole process for `duration`. Dropping the future stops the profiler.
async fn cpu_profile(duration: Duration) -> Result<Vec<u8>, String> {
    if member_scope::is_embedded() {
        return Err("an embedded member installs no signal handler; profile the host program instead".to_owned());
    }
    let profiler = ProfilerGuardBuilder::default().frequency(SAMPLES_PER_SECOND).blocklist(&UNWIND_BLOCKLIST);
    let profiler = profiler.build().map_err(|error| error.to_string())?;
    tokio::time::sleep(duration).await;
    blocking::spawn(move || encode(&profiler, duration)).await.map_err(|error| error.to_string())?
}

fn encode(profiler: &ProfilerGuard<'_>, duration: Duration) -> Result<Vec<u8>, String> {
    let report = profiler.report().build().map_err(|error| error.to_string())?;
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder
        .write_all(&ProfileBuilder::default().build(&report, duration).encode_to_vec())
        .map_err(|error| error.to_string())?;
    encoder.finish().map_err(|error| error.to_string())
}

/// Builds a pprof profile, deduplicating its strings, functions and locations.
#[derive(Default)]
struct ProfileBuilder {
    strings: HashMap<String, i64>,
    string_table: Vec<String>,
    functions: HashMap<(i64, i64), u64>,
    function_list: Vec<pb::Function>,
    locations: HashMap<(u64, i64), u64>,
    location_list: Vec<pb::Location>,
}

impl ProfileBuilder {
    fn build(mut self, report: &Report, duration: Duration) -> pb::Profile {
        self.intern("");
        let period = 1_000_000_000 / i64::from(SAMPLES_PER_SECOND);
        let (samples, count, cpu, nanoseconds, thread) = (
            self.intern("samples"),
            self.intern("count"),
            self.intern("cpu"),
            self.intern("nanoseconds"),
            self.intern("thread"),
        );
        let mut sample = Vec::with_capacity(report.data.len());
        for (frames, &hits) in &report.data {
            let hits = hits as i64;
            sample.push(pb::Sample {
                location_id: frames.frames.iter().flatten().map(|symbol| self.intern_location(symbol)).collect(),
                value: vec![hits, hits * period],
                label: vec![pb::Label { key: thread, str: self.intern(&frames.thread_name) }],
            });
        }
        let cpu = pb::ValueType { r#type: cpu, unit: nanoseconds };
        let started = report.timing.start_time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        pb::Profile {
            sample_type: vec![pb::ValueType { r#type: samples, unit: count }, cpu],
            sample,
            location: self.location_list,
            function: self.function_list,
            string_table: self.string_table,
            time_nanos: nanos(started),
            duration_nanos: nanos(duration),
            period_type: Some(cpu),
            period,
        }
    }

    fn intern(&mut self, text: &str) -> i64 {
        if let Some(&index) = self.strings.get(text) {
            return index;
        }
        let index = self.string_table.len() as i64;
        self.string_table.push(text.to_owned());
        self.strings.insert(text.to_owned(), index);
        index
    }

    fn intern_location(&mut self, symbol: &Symbol) -> u64 {
        let (name, system_name) = (self.intern(&symbol.name()), self.intern(&symbol.sys_name()));
        let filename = self.intern(&symbol.filename());
        let next = self.function_list.len() as u64 + 1;
        let function_id = *self.functions.entry((system_name, filename)).or_insert(next);
        if function_id == next {
            self.function_list.push(pb::Function { id: next, name, system_name, filename });
        }
        let line = i64::from(symbol.lineno());
        let next = self.location_list.len() as u64 + 1;
        let id = *self.locations.entry((function_id, line)).or_insert(next);
        if id == next {
            self.location_list.push(pb::Location { id, address: 0, line: vec![pb::Line { function_id, line }] });
        }
        id
    }
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use flate2::read::GzDecoder;
    use http_body_util::BodyExt;

    use super::*;

    /// Spins until stopped, so that it appears in the profile however late sampling starts.
    #[inline(never)]
    fn spin_for_the_profile(stop: &AtomicBool) -> u64 {
        let mut sum = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            sum = (0..10_000).fold(sum, |sum, n| std::hint::black_box(sum.wrapping_mul(31) ^ n));
        }
        sum
    }

    #[tokio::test]
    async fn cpu_profile_contains_the_busy_function() {
        let (parts, ()) = http::Request::builder().uri("/debug/pprof/profile?seconds=1").body(()).unwrap().into_parts();
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = stop.clone();
        let busy = std::thread::spawn(move || spin_for_the_profile(&stop_flag));
        let response = handle(parts.uri.path(), &Query::parse(&parts)).await;
        stop.store(true, Ordering::Relaxed);
        assert_ne!(busy.join().unwrap(), 0);
        assert_eq!(response.status(), StatusCode::OK);
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let mut bytes = Vec::new();
        GzDecoder::new(&body[..]).read_to_end(&mut bytes).unwrap();
        let profile = pb::Profile::decode(&bytes[..]).unwrap();
        let text = |index: i64| &*profile.string_table[usize::try_from(index).unwrap()];
        assert_eq!((text(0), text(profile.sample_type[1].r#type)), ("", "cpu"));
        let function = profile.function.iter().find(|function| text(function.name).contains("spin_for_the_profile"));
        let function = function.expect("the busy function was sampled").id;
        let is_in = |location: &&pb::Location| location.line.iter().any(|line| line.function_id == function);
        let locations: Vec<u64> = profile.location.iter().filter(is_in).map(|location| location.id).collect();
        assert!(profile.sample.iter().any(|sample| sample.location_id.iter().any(|id| locations.contains(id))));
    }

    #[tokio::test]
    async fn go_runtime_profiles_are_not_found() {
        let (parts, ()) = http::Request::builder().uri("/debug/pprof/heap").body(()).unwrap().into_parts();
        let response = handle(parts.uri.path(), &Query::parse(&parts)).await;
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
    }
}
