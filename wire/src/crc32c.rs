//! The checksum of SCTP (RFC 9260, section 6.8 and appendix A). It covers the SCTP packet and no IP address.
//!
//! A `u32` here is a polynomial over GF(2) whose highest bit is the constant term. The checksum is stored little endian.

/// The length of the common header, which ends with the checksum.
const HEADER_LEN: usize = 12;
/// Castagnoli's polynomial, without its highest term.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;
/// Where the checksum lies in the common header.
pub(crate) const FIELD: usize = 8;

/// The CRC table: the remainder of each byte value, shifted by one byte.
static BYTES: [u32; 256] = {
    let (mut table, mut byte) = ([0; 256], 0);
    while byte < 256 {
        table[byte] = multiply(byte as u32, ONE >> 8);
        byte += 1;
    }
    table
};
/// The factors that shift a remainder by N bytes, and by 256 N bytes.
static STEPS: [[u32; 256]; 2] = {
    let short = powers(ONE >> 8);
    [short, powers(multiply(short[255], short[1]))]
};

/// Writes the checksum of a whole SCTP packet, which begins with its common header. Returns false if that header is cut off.
pub fn fill(sctp: &mut [u8]) -> bool {
    let Some(value) = of_packet(sctp) else { return false };
    sctp[FIELD..HEADER_LEN].copy_from_slice(&value.to_le_bytes());
    true
}

/// Whether the checksum of a whole SCTP packet is right.
#[must_use]
pub fn verify(sctp: &[u8]) -> bool {
    of_packet(sctp).is_some_and(|value| sctp[FIELD..HEADER_LEN] == value.to_le_bytes())
}

/// Updates the checksum of an SCTP packet of `len` bytes whose ports were `before`. A wrong checksum stays wrong.
///
/// `sctp` need only hold the common header, so it may be a quote or a first fragment. Nothing happens if it holds less.
pub fn update_ports(sctp: &mut [u8], before: (u16, u16), len: u16) {
    let Some([a, b, c, d, _, _, _, _, field @ ..]) = sctp.first_chunk_mut::<HEADER_LEN>() else { return };
    let ([e, f], [g, h]) = (before.0.to_be_bytes(), before.1.to_be_bytes());
    // The checksum is linear: it changes by the remainder of a packet that holds only the changed bits.
    let changed = u32::from_le_bytes([*a ^ e, *b ^ f, *c ^ g, *d ^ h]);
    let [low, high] = len.to_le_bytes().map(usize::from);
    let difference = multiply(multiply(changed, STEPS[0][low]), STEPS[1][high]);
    *field = (u32::from_le_bytes(*field) ^ difference).to_le_bytes();
}

/// The checksum of a packet whose checksum field counts as zero.
fn of_packet(sctp: &[u8]) -> Option<u32> {
    let (header, chunks) = sctp.split_at_checked(HEADER_LEN)?;
    Some(![&header[..FIELD], &[0; 4], chunks].into_iter().fold(u32::MAX, append))
}

fn append(remainder: u32, bytes: &[u8]) -> u32 {
    bytes.iter().fold(remainder, |remainder, byte| remainder >> 8 ^ BYTES[usize::from(remainder as u8 ^ byte)])
}

/// The product of two polynomials, modulo Castagnoli's.
const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        a <<= 1;
        b = b >> 1 ^ (POLYNOMIAL * (b & 1));
    }
    product
}

const fn powers(base: u32) -> [u32; 256] {
    let (mut table, mut exponent) = ([ONE; 256], 1);
    while exponent < 256 {
        table[exponent] = multiply(table[exponent - 1], base);
        exponent += 1;
    }
    table
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rfc_3720_examples_give_their_checksums() {
        let stored = |bytes: &[u8]| (!append(u32::MAX, bytes)).to_le_bytes();
        assert_eq!(stored(&[0; 32]), [0xaa, 0x36, 0x91, 0x8a]);
        assert_eq!(stored(&[0xff; 32]), [0x43, 0xab, 0xa8, 0x62]);
        assert_eq!(stored(&Vec::from_iter(0..32)), [0x4e, 0x79, 0xdd, 0x46]);
        assert_eq!(stored(&Vec::from_iter((0..32).rev())), [0x5c, 0xdb, 0x3f, 0x11]);
    }

    #[test]
    fn checksum_field_counts_as_zero() {
        let mut packet = [0; 32];
        packet[8..12].fill(7);
        assert!(!verify(&packet) && fill(&mut packet) && verify(&packet));
        assert_eq!(packet[8..12], [0xaa, 0x36, 0x91, 0x8a]);
        assert!(!fill(&mut [0; 11]) && !verify(&[0; 11]));
    }

    proptest! {
        #[test]
        fn update_equals_a_full_checksum_and_keeps_damage(
            len in prop_oneof![12..2000u16, 12..=u16::MAX],
            before in any::<(u16, u16)>(),
            after in any::<[u8; 4]>(),
            damage in prop_oneof![Just(0), any::<u8>()],
        ) {
            let mut packet: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            packet[..4].copy_from_slice(&[before.0.to_be_bytes(), before.1.to_be_bytes()].concat());
            fill(&mut packet);
            packet[usize::from(len) - 1] ^= damage;
            packet[..4].copy_from_slice(&after);
            update_ports(&mut packet[..12], before, len);
            prop_assert_eq!(verify(&packet), damage == 0);
        }
    }
}
