//! Recipes whose code the guide includes from these files.

mod email;
mod gap;
mod order;
mod publication;
mod second_table;
mod webhooks;
