"""The web dashboard, which shows a fleet to its operator as a client of the control topics.

::

    view.py         the fleet at one moment, as one value
    feed.py         keeps the view current
    headline.py     describes the present round
    trouble.py      finds problems, with the command that solves each
    server.py       serves the page, and sends the commands of its buttons
    page.py         joins the page into one file, live or with its data inside
    browser/        the page's markup, style and scripts, a script for each part
"""
