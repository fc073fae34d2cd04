"""Pure helpers for the results of queries.

`bexpr` filters rows, `near` sorts them by network distance, `addresses` chooses among tagged addresses, and `template`
renders the templates of prepared queries.
"""
