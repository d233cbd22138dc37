//! A seeded pseudo-random number generator, so that the broker stays deterministic.

/// Returns the next value of a SplitMix64 generator.
pub(crate) fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns a random 128-bit id.
pub(crate) fn random_id(state: &mut u64) -> [u8; 16] {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&next_random(state).to_be_bytes());
    id[8..].copy_from_slice(&next_random(state).to_be_bytes());
    id
}
