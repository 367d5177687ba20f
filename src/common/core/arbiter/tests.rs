//! Tests of the decisions on epoch grants.
