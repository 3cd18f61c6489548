//! The seed of the workspace's random tests.

/// Returns `KVD_SEED`, or 1 if it is not set, and prints it.
///
/// # Panics
/// If the variable is not a number.
pub fn seed() -> u64 {
    let seed =
        std::env::var("KVD_SEED").map_or(1, |text| text.parse().expect("KVD_SEED is a number"));
    println!("KVD_SEED={seed}");
    seed
}
