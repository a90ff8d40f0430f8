//! The integration tests of the `tls` crate. They form one program, so that they are linked once.

mod handshakes;
