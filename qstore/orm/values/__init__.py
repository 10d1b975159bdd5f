"""A field without a conversion stands for its value, and what it is combined with decides the conversion.

`forms` lists the forms in which SQL can have that value. An operator of the field asks for a form, in `comparisons`,
`containment` and `arithmetic`. Anywhere else, `usages` finds the form from the field's usage in its statement.
`sqlite` and `servers` have the SQL of each form, and `compiling` joins these parts.
"""
