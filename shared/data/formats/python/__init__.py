"""Read examples from the user's code: functions, arrays and the data sets of other libraries."""
