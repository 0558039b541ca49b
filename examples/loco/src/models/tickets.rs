use sea_orm::ActiveModelBehavior;

pub use super::_entities::tickets::{ActiveModel, Column, Entity, Model};

impl ActiveModelBehavior for ActiveModel {}
