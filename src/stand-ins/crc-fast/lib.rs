//! Stands in for the crate of this name, by `[patch]` in kelson's `Cargo.toml`. `object_store` takes one checksum of it, with which S3
//! compares what it is sent where `AWS_CHECKSUM_ALGORITHM` says so. The real crate has forty, and the program all of their tables:
//! 600 kB. A program that embeds kelson has the real one, for cargo heeds `[patch]` in the topmost workspace only.

#![forbid(unsafe_code)]

/// The polynomial of CRC-64/NVME, its lowest bit first.
const POLYNOMIAL: u64 = 0x9a6c_9329_ac4b_c9b5;

/// What is left of each byte.
const TABLE: &[u64; 256] = &table();

const fn table() -> [u64; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        let mut rest = byte as u64;
        let mut bit = 0;
        while bit < 8 {
            rest = if rest & 1 == 1 { (rest >> 1) ^ POLYNOMIAL } else { rest >> 1 };
            bit += 1;
        }
        table[byte] = rest;
        byte += 1;
    }
    table
}

/// The checksums that there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrcAlgorithm {
    /// CRC-64/NVME.
    Crc64Nvme,
}

/// A checksum that is being taken.
#[derive(Clone, Copy, Debug)]
pub struct Digest(u64);

impl Digest {
    /// That of no bytes.
    #[must_use]
    pub const fn new(algorithm: CrcAlgorithm) -> Self {
        match algorithm {
            CrcAlgorithm::Crc64Nvme => Self(u64::MAX),
        }
    }

    /// Takes more bytes in.
    pub const fn update(&mut self, data: &[u8]) {
        let mut at = 0;
        while at < data.len() {
            let byte = (self.0 & 0xff) as usize ^ data[at] as usize;
            self.0 = (self.0 >> 8) ^ TABLE[byte];
            at += 1;
        }
    }

    /// The checksum of what came.
    #[must_use]
    pub const fn finalize(&self) -> u64 {
        !self.0
    }
}

// The example of the checksum's definition.
const _: () = {
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    digest.update(b"123456789");
    assert!(digest.finalize() == 0xae8b_1486_0a79_9888);
};
