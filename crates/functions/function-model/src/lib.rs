//! The configuration, validation and stored formats of functions. No I/O.
