//! A year on default settings, in which nothing may grow.
