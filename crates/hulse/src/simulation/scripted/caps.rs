//! Quotas and the limits of tenants hold in all protocols and across a cluster.
