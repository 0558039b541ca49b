//! Parses the bundled purchase data.

use anyhow::{Context as _, Result, ensure};
use chrono::NaiveDate;

const FILE: &str = include_str!("../data/cdnow_sample.txt");

/// A purchase. `number` is its 1-based position in chronological order and serves as its idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Purchase {
    pub number: i32,
    pub customer: i32,
    pub date: NaiveDate,
    pub discs: i32,
    pub cents: i64,
}

/// Returns all purchases sorted by date. Purchases with the same date keep their order in the file.
pub fn purchases() -> Result<Vec<Purchase>> {
    let lines = FILE.lines().enumerate();
    let parsed = lines.map(|(index, line)| parse_purchase(line).with_context(|| format!("line {}: {line}", index + 1)));
    let mut purchases = parsed.collect::<Result<Vec<_>>>()?;
    purchases.sort_by_key(|purchase| purchase.date);
    for (number, purchase) in (1..).zip(&mut purchases) {
        purchase.number = number;
    }
    Ok(purchases)
}

fn parse_purchase(line: &str) -> Result<Purchase> {
    let mut fields = line.split_whitespace().skip(1);
    let mut field = || fields.next().context("missing field");
    Ok(Purchase {
        number: 0,
        customer: field()?.parse()?,
        date: NaiveDate::parse_from_str(field()?, "%Y%m%d")?,
        discs: field()?.parse()?,
        cents: parse_cents(field()?)?,
    })
}

/// Converts a dollar amount such as `29.33` to cents without floating-point rounding.
fn parse_cents(dollars: &str) -> Result<i64> {
    let (whole, fraction) = dollars.split_once('.').context("amount must have a decimal point")?;
    ensure!(fraction.len() == 2, "amount must have two decimal places");
    let digits = |text: &str| -> Result<i64> {
        ensure!(text.bytes().all(|byte| byte.is_ascii_digit()), "amount must contain only digits");
        Ok(text.parse()?)
    };
    Ok(digits(whole)? * 100 + digits(fraction)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_exact() -> Result<()> {
        assert_eq!(parse_cents("29.33")?, 2_933);
        assert_eq!(parse_cents("0.07")?, 7);
        for invalid in ["29", "29.3", "29.333", "-1.00", "1.-1", "a.bc", ""] {
            assert!(parse_cents(invalid).is_err(), "{invalid}");
        }
        Ok(())
    }

    #[test]
    fn purchases_are_complete_and_sorted() -> Result<()> {
        let purchases = purchases()?;
        assert_eq!(purchases.len(), 6_919);
        assert!(purchases.is_sorted_by_key(|purchase| (purchase.date, purchase.number)));
        let mut customers: Vec<_> = purchases.iter().map(|purchase| purchase.customer).collect();
        customers.sort_unstable();
        customers.dedup();
        assert_eq!(customers.len(), 2_357);
        Ok(())
    }
}
