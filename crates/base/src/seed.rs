//! The seed and the sizes of the workspace's random tests.

/// Returns `KVD_SEED`, or 1 if it is not set, and prints it.
///
/// # Panics
/// If the variable is not a number.
pub fn seed() -> u64 {
    let seed = env_number("KVD_SEED").unwrap_or(1);
    println!("KVD_SEED={seed}");
    seed
}

/// Returns the number in an environment variable, or `None` if it is not set.
///
/// # Panics
/// If the variable is not a number, because the test would otherwise run with a size that nobody asked for.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let number = text.parse().ok();
    assert!(number.is_some(), "{name} must be a number, not {text:?}");
    number
}
