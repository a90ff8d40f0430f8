//! Publishes every message unchanged.
#![cfg(target_arch = "wasm32")]

hulse_function::export!(pass_through);

fn pass_through(input: &[u8]) -> hulse_function::Result {
    hulse_function::emit(input);
    Ok(())
}
