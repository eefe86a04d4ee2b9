//! Cron expressions, which select minutes of a calendar without zones.

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;

const MINUTES_PER_DAY: i64 = 24 * 60;

/// The values that a field allows.
struct Field {
    name: &'static str,
    least: u8,
    most: u8,
    /// The names of the values from `least` on.
    words: &'static [&'static str],
    /// Whether `least` can also be written as `most + 1`.
    wraps: bool,
}

const MINUTE: Field = Field { name: "minute", least: 0, most: 59, words: &[], wraps: false };
const HOUR: Field = Field { name: "hour", least: 0, most: 23, words: &[], wraps: false };
const DAY: Field = Field { name: "day of the month", least: 1, most: 31, words: &[], wraps: false };
const MONTH: Field = Field {
    name: "month",
    least: 1,
    most: 12,
    words: &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"],
    wraps: false,
};
const WEEKDAY: Field = Field {
    name: "day of the week",
    least: 0,
    most: 6,
    words: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"],
    wraps: true,
};

/// A parsed expression. Each set has a bit for each value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cron {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Whether neither field for the day is `*`. A date then has to match only one of them.
    takes_either_day: bool,
}

impl Cron {
    /// # Errors
    /// The expression is malformed, or matches no date.
    pub fn parse(text: &str) -> Result<Cron, String> {
        let text = match text.trim_ascii() {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            text => text,
        };
        let [minute, hour, day, month, weekday] = Vec::from_iter(text.split_ascii_whitespace())[..] else {
            return Err("it needs five fields: minute, hour, day of the month, month and day of the week".into());
        };
        let cron = Cron {
            minutes: MINUTE.parse(minute)?,
            hours: HOUR.parse(hour)?,
            days: DAY.parse(day)?,
            months: MONTH.parse(month)?,
            weekdays: WEEKDAY.parse(weekday)?,
            takes_either_day: day != "*" && weekday != "*",
        };
        let first_day = cron.days.trailing_zeros() as i8;
        let is_in_leap_year = |month| has(cron.months, month) && Date::new(2028, month, first_day).is_ok();
        if cron.takes_either_day || (1..=12).any(is_in_leap_year) { Ok(cron) } else { Err("it matches no date".into()) }
    }

    pub fn has_every_hour(&self) -> bool {
        self.hours.count_ones() == 24
    }

    /// Returns the first matching time at or after `start`, unless that is after the year 9999. Both are in seconds
    /// since 1970 on a clock that never changes.
    pub fn first_from(&self, start: i64) -> Option<i64> {
        let start = (start + 59).div_euclid(60);
        let (mut day, mut earliest) = (start.div_euclid(MINUTES_PER_DAY), start.rem_euclid(MINUTES_PER_DAY));
        loop {
            let date = Offset::UTC.to_datetime(Timestamp::from_second(day * MINUTES_PER_DAY * 60).ok()?).date();
            if !has(self.months, date.month()) {
                day += i64::from(date.days_in_month() - date.day());
            } else if self.has_day(date)
                && let Some(minute) = self.minute_from(earliest)
            {
                return Some((day * MINUTES_PER_DAY + minute) * 60);
            }
            (day, earliest) = (day + 1, 0);
        }
    }

    fn has_day(&self, date: Date) -> bool {
        let (by_month, by_week) =
            (has(self.days, date.day()), has(self.weekdays, date.weekday().to_sunday_zero_offset()));
        if self.takes_either_day { by_month || by_week } else { by_month && by_week }
    }

    /// Returns the first matching minute of a day at or after this one.
    fn minute_from(&self, earliest: i64) -> Option<i64> {
        let first = |set: u64, from: i64| (set >> from != 0).then(|| from + i64::from((set >> from).trailing_zeros()));
        let hour = earliest / 60;
        match first(self.minutes, earliest % 60) {
            Some(minute) if has(self.hours, hour as i8) => Some(hour * 60 + minute),
            _ => Some(first(self.hours, hour + 1)? * 60 + first(self.minutes, 0)?),
        }
    }
}

impl Field {
    fn parse(&self, list: &str) -> Result<u64, String> {
        let Field { name, least, most, .. } = self;
        list.split(',').try_fold(0, |set, item| match self.item(item) {
            Some(values) => Ok(set | values),
            None => Err(format!("the {name} \"{item}\" is not a value, a range or a step within {least}-{most}")),
        })
    }

    /// Reads `*`, `VALUE` or `VALUE-VALUE`, each with an optional `/STEP`.
    fn item(&self, item: &str) -> Option<u64> {
        let (range, step) = match item.split_once('/') {
            Some((range, step)) => (range, Some(number(step).filter(|step| (1..=self.most + 1).contains(step))?)),
            None => (item, None),
        };
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => (self.least, self.most),
            Some((first, last)) => match (self.value(first)?, self.value(last)?) {
                (first, 0) if self.wraps && first > 0 => (first, self.most + 1),
                ends => ends,
            },
            None if step.is_some() => (self.value(range)?, self.most),
            None => (self.value(range)?, self.value(range)?),
        };
        let values = (first..=last).step_by(step.unwrap_or(1).into());
        values.map(|value| 1 << if value > self.most { self.least } else { value }).reduce(|set, bit| set | bit)
    }

    fn value(&self, text: &str) -> Option<u8> {
        let named = self.words.iter().position(|word| word.eq_ignore_ascii_case(text));
        let value = named.map(|position| self.least + position as u8).or_else(|| number(text))?;
        (self.least..=self.most + u8::from(self.wraps)).contains(&value).then_some(value)
    }
}

fn number(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

fn has(set: u64, value: i8) -> bool {
    set >> value & 1 == 1
}
