//! Runs the instances of functions as supervised, isolated processes.
