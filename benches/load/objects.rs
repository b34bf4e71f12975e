//! Generates the values of `--objects` from a sample that kube-apiserver wrote.
//!
//! A compression dictionary would learn a small sample by heart. Each key therefore gets its own
//! IDs, and its own words in place of those that few objects of the sample share. A word that
//! recurs within an object still recurs. The result is not always valid protobuf.
//!
//! `tests/external/kubernetes/capture.py --sample` writes the sample, and describes its format.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Buf;

use super::random::Random;

/// The resources in the sample.
pub const RESOURCES: [&str; 4] = ["pods", "leases", "events", "configmaps"];
/// A word is replaced if at most one in this many objects of its resource has it.
const RARE_ONE_IN: usize = 12;
const WORD_BYTES_MIN: usize = 3;
const ID_BYTES_MIN: usize = 8;
/// The text before the IDs that change with every update.
const CONTAINER_ID_PREFIX: &[u8] = b"containerd://";
/// The API server's `aescbc` provider stores this prefix, an IV and the padded ciphertext.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:aescbc:v1:key1:";
const AES_BLOCK_BYTES: usize = 16;

/// The parsed sample.
pub static SAMPLE: LazyLock<Sample> = LazyLock::new(Sample::load);

/// Templates of objects, and the words to fill them with.
pub struct Sample {
    templates: BTreeMap<&'static str, Vec<Template>>,
    /// The rare words of all resources in lower case, by length.
    words: BTreeMap<usize, Vec<Vec<u8>>>,
}

struct Template {
    value: Vec<u8>,
    words: Vec<Range<usize>>,
    ids: Vec<Range<usize>>,
}

impl Sample {
    fn load() -> Self {
        let bytes = zstd::decode_all(&include_bytes!("objects.zst")[..]).expect("the sample is a zstd frame");
        let mut rest = bytes.as_slice();
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let len = rest.get_u32_le() as usize;
            fields.push(rest.copy_to_bytes(len));
        }
        let mut sample = Self { templates: BTreeMap::new(), words: BTreeMap::new() };
        for resource in RESOURCES {
            let prefix = format!("/registry/{resource}/");
            let records = fields.chunks(2).filter(|record| record[0].starts_with(prefix.as_bytes()));
            sample.add(resource, records.map(|record| Template::new(&record[1])).collect());
        }
        sample
    }

    fn add(&mut self, resource: &'static str, mut templates: Vec<Template>) {
        let mut users = BTreeMap::<Vec<u8>, BTreeSet<usize>>::new();
        for (index, template) in templates.iter().enumerate() {
            for word in &template.words {
                users.entry(template.value[word.clone()].to_ascii_lowercase()).or_default().insert(index);
            }
        }
        users.retain(|_, users| users.len() * RARE_ONE_IN <= templates.len());
        for template in &mut templates {
            template.words.retain(|word| users.contains_key(&template.value[word.clone()].to_ascii_lowercase()));
        }
        for word in users.into_keys() {
            self.words.entry(word.len()).or_default().push(word);
        }
        self.templates.insert(resource, templates);
    }

    /// Returns a new version of the object with index `key`. `resource` is one of [`RESOURCES`].
    pub fn object(&self, resource: &str, key: u64, is_encrypted: bool, changing: &mut Random) -> Vec<u8> {
        let templates = &self.templates[resource];
        let template = &templates[Random::new(key).below(templates.len() as u64) as usize];
        if is_encrypted {
            // A store cannot tell ciphertext from random bytes.
            let mut ciphertext = vec![0; (template.value.len() / AES_BLOCK_BYTES + 2) * AES_BLOCK_BYTES];
            changing.fill(&mut ciphertext);
            return [ENCRYPTED_PREFIX, &ciphertext].concat();
        }
        let stable = |text: &[u8]| Random::new((key << 32) | u64::from(crc32fast::hash(text)));
        let mut value = template.value.clone();
        for range in &template.words {
            let word = &mut value[range.clone()];
            let is_upper_case = word[0].is_ascii_uppercase();
            let choices = &self.words[&word.len()];
            word.make_ascii_lowercase();
            let choice = stable(word).below(choices.len() as u64);
            word.copy_from_slice(&choices[choice as usize]);
            if is_upper_case {
                word.make_ascii_uppercase();
            }
        }
        for range in &template.ids {
            let changes = value[..range.start].ends_with(CONTAINER_ID_PREFIX);
            let id = &mut value[range.clone()];
            let mut random = if changes { Random::new(changing.next()) } else { stable(id) };
            for digit in id.iter_mut().filter(|byte| **byte != b'-') {
                *digit = b"0123456789abcdef"[random.below(16) as usize];
            }
        }
        value
    }
}

impl Template {
    fn new(value: &[u8]) -> Self {
        let mut ids = runs(value, ID_BYTES_MIN, |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
        ids.retain(|id| value[id.clone()].iter().any(u8::is_ascii_digit));
        let mut words = runs(value, WORD_BYTES_MIN, u8::is_ascii_lowercase);
        words.extend(runs(value, WORD_BYTES_MIN, u8::is_ascii_uppercase));
        words.retain(|word| !ids.iter().any(|id| id.start < word.end && word.start < id.end));
        Self { value: value.to_vec(), words, ids }
    }
}

/// Returns the maximal runs of at least `len_min` bytes that satisfy `belongs`.
fn runs(value: &[u8], len_min: usize, belongs: fn(&u8) -> bool) -> Vec<Range<usize>> {
    let mut runs = Vec::new();
    let mut start = 0;
    for run in value.split(|byte| !belongs(byte)) {
        if run.len() >= len_min {
            runs.push(start..start + run.len());
        }
        start += run.len() + 1;
    }
    runs
}
