//! Decides which worker runs which instance of a function. No I/O.
