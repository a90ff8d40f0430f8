//! Compiles `proto/BookieProtocol.proto` (no `protoc` needed) into the types of `bookkeeper_proto::wire::proto`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto/BookieProtocol.proto");
    let descriptors = protox::compile(["proto/BookieProtocol.proto"], ["proto"])?;
    prost_build::Config::new().bytes(["."]).compile_fds(descriptors)?;
    Ok(())
}
