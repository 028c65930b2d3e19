"""Known traffic, and the values that each panel must show for it. Nothing here reads a metric of the product.

`traffic` runs the cluster and its clients, `records` holds what they have measured, and `expected` derives the values.
`relay` is a network with a known delay and loss.
"""
