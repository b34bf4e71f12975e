//! Combines CRC-32C checksums without their data, so that `HashKV` reads no file.
//!
//! `crc(a b) = crc(a) * x^(8 * len(b)) + crc(b)` modulo the CRC's polynomial, as in zlib's
//! `crc32_combine`. The `crc32c` crate has this function too, but squares matrices in every call.

/// Castagnoli's polynomial. The top bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// `POWERS[i][n]` is `x^(8 * n * 256^i)`.
static POWERS: [[u32; 256]; 4] = {
    let (mut powers, mut step, mut i) = ([[1 << 31; 256]; 4], 1 << 23, 0);
    while i < 4 {
        let mut n = 1;
        while n < 256 {
            powers[i][n] = multiply(powers[i][n - 1], step);
            n += 1;
        }
        step = multiply(powers[i][255], step);
        i += 1;
    }
    powers
};

const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        (a, b) = (a << 1, (b >> 1) ^ (POLYNOMIAL * (b & 1)));
    }
    product
}

/// Returns the checksum of two concatenated byte strings.
pub(crate) fn combine(first: u32, second: u32, second_bytes: u32) -> u32 {
    let digits = second_bytes.to_le_bytes().into_iter().zip(&POWERS).filter(|(digit, _)| *digit != 0);
    digits.fold(first, |crc, (digit, powers)| multiply(crc, powers[usize::from(digit)])) ^ second
}

#[cfg(test)]
mod tests {
    #[test]
    fn equals_the_checksum_of_the_concatenation() {
        for len in [0, 1, 255, 256, 12_345, 70_000, (1 << 24) + 3] {
            let (first, data) = (crc32c::crc32c(b"key"), vec![7; len]);
            assert_eq!(super::combine(first, crc32c::crc32c(&data), len as u32), crc32c::crc32c_append(first, &data));
        }
    }
}
