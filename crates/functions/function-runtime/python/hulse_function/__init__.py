"""Runs one instance of a Python function. It needs nothing but `pulsar-client`.

The worker writes this package into the instance's directory. Read `instance` first. The protocol with the worker is
described in `src/control.rs`.
"""
