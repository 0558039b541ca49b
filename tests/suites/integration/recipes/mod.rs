//! Recipes whose code the guide includes from these files.

mod carry_over;
mod delayed_jobs;
mod email;
mod existing_function;
mod failed_login;
mod gap;
mod inline_handlers;
mod meilisearch;
mod order;
mod provider_webhooks;
mod publication;
mod recipients;
mod second_table;
mod sqlite_transactions;
mod webhooks;
