//! What keeps a cluster whole without an operator: repairs, restarts, and the size of its stores.
