//! Counts words in the function's state, and publishes each word with its count so far.
#![cfg(target_arch = "wasm32")]

use hulse_function::{Result, emit, state};

hulse_function::export!(count_words);

fn count_words(input: &[u8]) -> Result {
    for word in std::str::from_utf8(input)?.split_whitespace() {
        let count = state::increment(word, 1);
        emit(format!("{word} {count}").as_bytes()).key(word);
    }
    Ok(())
}
