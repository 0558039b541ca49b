//! Generates the root's inherent methods.

use proc_macro2::TokenStream;
use quote::quote;

use super::{super::check::Aggregate, builders, root};

pub(super) fn expand(aggregate: &Aggregate) -> TokenStream {
    let Aggregate { vis, root, krate, .. } = aggregate;
    let (row, saved) = (root::row_type(aggregate), root::saved_type(aggregate));
    let (timers, load) = (timer_methods(aggregate), load_methods(aggregate));
    let stored = builders::store(aggregate, &quote!(row.into()));
    quote! {
        #[automatically_derived]
        #[allow(dead_code, unreachable_pub, clippy::all, clippy::pedantic)]
        impl #root {
            /// Creates a root from an active model.
            ///
            /// `save` updates the row if its whole primary key is `Unchanged`, and inserts it otherwise.
            #vis fn new(row: impl ::core::convert::Into<#row>) -> Self {
                #krate::__private::record_unloaded(Self {
                    __outbox_row: #stored,
                    __outbox_state: #krate::__private::RootState::fresh(),
                })
            }

            /// Queues an event. The next `save` or `delete` writes it in the same transaction as the row.
            #vis fn emit<__E: #krate::event::EventOf<Self>>(&mut self, event: __E) -> &mut Self {
                self.__outbox_state.emit::<Self, __E>(&event);
                self
            }

            /// Queues an event that is built from the saved row, including generated keys and column defaults.
            #vis fn emit_with<__E: #krate::event::EventOf<Self>>(
                &mut self,
                build: impl ::core::ops::Fn(&#saved) -> __E
                + ::core::marker::Send
                + ::core::marker::Sync
                + 'static,
            ) -> &mut Self {
                self.__outbox_state.emit_with::<Self, __E>(build);
                self
            }

            /// Sets a custom header on the last queued event or timer: `root.emit(event).with_header("actor", "ada")`.
            ///
            /// An invalid header makes `save` fail. Logs a warning if no event is queued.
            #vis fn with_header(
                &mut self,
                name: impl ::core::convert::Into<::std::string::String>,
                value: impl ::core::convert::Into<::std::string::String>,
            ) -> &mut Self {
                self.__outbox_state.set_header(name.into(), value.into());
                self
            }

            /// Returns the unsaved events in the order they were emitted.
            #vis fn pending(&self) -> &[#krate::aggregate::PendingEvent<#saved>] {
                self.__outbox_state.pending()
            }

            /// Removes an unsaved event. Returns `false` if no unsaved event has this ID.
            #vis fn retract(&mut self, event_id: #krate::__private::Uuid) -> bool {
                self.__outbox_state.retract(event_id)
            }

            /// Drops the root, explicitly discarding its unsaved changes and events.
            #vis fn discard(mut self) {
                self.__outbox_state.clear();
            }

            /// Writes the row and its queued events atomically.
            ///
            /// Joins `db` if it is a transaction, and starts a new transaction otherwise.
            ///
            /// # Errors
            /// See `SaveError`. On failure the root keeps its changes and events, so the save can be retried.
            #vis async fn save<__C: #krate::aggregate::OutboxConnection>(
                &mut self,
                db: &__C,
            ) -> ::core::result::Result<#krate::aggregate::Saved<#saved>, #krate::aggregate::SaveError> {
                #krate::__private::save(self, db).await
            }

            /// Deletes the row, cancels its saved timers, and writes the queued events and timers atomically.
            ///
            /// # Errors
            /// See `SaveError`. On failure the root keeps its changes and events.
            #vis async fn delete<__C: #krate::aggregate::OutboxConnection>(
                &mut self,
                db: &__C,
            ) -> ::core::result::Result<#krate::aggregate::Deleted, #krate::aggregate::SaveError> {
                #krate::__private::delete(self, db).await
            }

            #timers
            #load
        }
    }
}

fn timer_methods(Aggregate { vis, krate, .. }: &Aggregate) -> TokenStream {
    quote! {
        /// Queues a timer that appends `event` at `due_at`, by the database clock. It does not delay other events.
        ///
        /// The next `save` or `delete` stores it, and replaces this aggregate's timer of that `name`, which has 1 to
        /// 128 characters. Firing does not change the row, so the event should only say that the time has come.
        #vis fn schedule_timer<__E: #krate::event::EventOf<Self>>(
            &mut self,
            name: &::core::primitive::str,
            due_at: #krate::__private::chrono::DateTime<#krate::__private::chrono::Utc>,
            event: __E,
        ) -> &mut Self {
            self.__outbox_state.schedule_timer::<Self, __E>(name, due_at, &event);
            self
        }

        /// Queues the cancellation of a timer. After the save, `Saved::cancelled_timers` tells whether it was in time.
        #vis fn cancel_timer(&mut self, name: &::core::primitive::str) -> &mut Self {
            self.__outbox_state.cancel_timer(name);
            self
        }

        /// Returns the unsaved changes to timers, with at most one per name.
        #vis fn pending_timers(&self) -> &[#krate::aggregate::PendingTimer] {
            self.__outbox_state.timers()
        }
    }
}

fn load_methods(aggregate: &Aggregate) -> TokenStream {
    let Aggregate { module, vis, krate, .. } = aggregate;
    let key = quote! {
        impl ::core::convert::Into<
            <<#module Entity as #krate::__private::EntityTrait>::PrimaryKey
                as #krate::__private::PrimaryKeyTrait>::ValueType,
        > + ::core::marker::Send
    };
    if aggregate.version.is_none() {
        quote! {
            /// Locks the row until the transaction ends, and loads it with any children listed in `nested(…)`.
            ///
            /// The lock blocks other calls to `load` for this row, but not plain reads.
            /// SQLite has no row locks, so `transact` serializes whole transactions instead.
            ///
            /// # Errors
            /// Returns `LoadError::NotFound` if the row does not exist.
            #vis async fn load<__C: #krate::aggregate::OutboxTransaction>(
                tx: &__C,
                id: #key,
            ) -> ::core::result::Result<Self, #krate::aggregate::LoadError> {
                #krate::__private::load_locked(tx, id).await
            }

            /// Loads and locks the row like `load`, but returns `None` if it does not exist.
            ///
            /// A missing row cannot be locked. If two transactions both create it, one fails with a unique violation,
            /// which `transact` does not retry.
            ///
            /// # Errors
            /// Returns `LoadError::Db` if the query fails.
            #vis async fn find<__C: #krate::aggregate::OutboxTransaction>(
                tx: &__C,
                id: #key,
            ) -> ::core::result::Result<::core::option::Option<Self>, #krate::aggregate::LoadError> {
                #krate::__private::find_locked(tx, id).await
            }
        }
    } else {
        quote! {
            /// Loads the row, with any children listed in `nested(…)`, without locking it. `save` detects concurrent
            /// changes through the version column.
            ///
            /// # Errors
            /// Returns `LoadError::NotFound` if the row does not exist.
            #vis async fn load<__C: #krate::aggregate::OutboxConnection>(
                db: &__C,
                id: #key,
            ) -> ::core::result::Result<Self, #krate::aggregate::LoadError> {
                #krate::__private::load(db, id).await
            }

            /// Loads the row like `load`, but returns `None` if it does not exist.
            ///
            /// A missing row has no version to check. If two transactions both create it, one fails with a unique
            /// violation, which `transact` does not retry.
            ///
            /// # Errors
            /// Returns `LoadError::Db` if the query fails.
            #vis async fn find<__C: #krate::aggregate::OutboxConnection>(
                db: &__C,
                id: #key,
            ) -> ::core::result::Result<::core::option::Option<Self>, #krate::aggregate::LoadError> {
                #krate::__private::find(db, id).await
            }
        }
    }
}
