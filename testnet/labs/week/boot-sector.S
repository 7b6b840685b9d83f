# The guest of a VM on layers. It sleeps, powers off when asked to, and carries out orders from the serial port.
#
# An order has 8 bytes: the disk's index (1), a number of blocks (1), the first block (2), and the first stamp (4).
# The guest writes these blocks with rising stamps, or with zeroes for stamp 0. It answers with 4 bytes: the disk's
# size in sectors as it was at boot, or 0 after an error. An order of no blocks only asks for that size.
#
# The BIOS cannot flush a disk, so QEMU flushes after each write. Block 1 of the first disk has stamp 1, and so it is
# the table of the factors in contents.ts.

	.set FACTORS, 0x8000
	.set WORDS, 1024		# of a block
	.set BUFFER, 0x1000		# segment
	.set FIRST_DRIVE, 0x80
	.set READ, 0x4200		# functions of the BIOS for disks
	.set WRITE, 0x4300
	.set GET_SIZE, 0x4800
	.set SERIAL, 0x3f8
	.set SERIAL_STATUS, 0x3fd
	.set HAS_INPUT, 1
	.set CAN_SEND, 0x20
	.set PM1_STATUS, 0x600		# of the q35's power management, as SeaBIOS sets it up
	.set PM1_ENABLE, 0x602
	.set PM1_CONTROL, 0x604
	.set POWER_BUTTON, 0x100
	.set SLEEP_ENABLE, 0x2000	# into S5: off

	.code16
	.globl _start
_start:	xorw %ax, %ax
	movw %ax, %ds
	movw %ax, %ss
	movw $0x7c00, %sp
	cld
	sti
	movw $PM1_ENABLE, %dx
	movw $POWER_BUTTON, %ax
	outw %ax, %dx
	movw $READ, %ax
	movw $packet, %si
	call disk
	jc off
	movl $BUFFER << 16, buffer
	movw $BUFFER, %ax
	movw %ax, %es

sleep:	hlt				# until the next tick of the timer
	movw $PM1_STATUS, %dx
	inw %dx, %ax
	testw $POWER_BUTTON, %ax
	jnz off
	movw $SERIAL_STATUS, %dx
	inb %dx, %al
	testb $HAS_INPUT, %al
	jz sleep

	movw $order, %si
receive:
	movb $HAS_INPUT, %ah
	call await
	inb %dx, %al
	movb %al, (%si)
	incw %si
	cmpw $order + 8, %si
	jb receive

	movzbw count, %cx
	jcxz measure
	imulw $8, %cx, %ax
	movw %ax, sectors
	movzwl first, %eax
	shll $3, %eax
	movl %eax, lba
	movl stamp, %ebx
	xorw %di, %di
block:	movw $FACTORS, %si
word:	lodsl
	imull %ebx, %eax
	stosl
	cmpw $FACTORS + 4 * WORDS, %si
	jb word
	cmpl $1, %ebx			# add 1 to any stamp but 0
	sbbl $-1, %ebx
	loop block
	movw $WRITE, %ax
	movw $packet, %si
	call disk
	jc failed

measure:
	movw $GET_SIZE, %ax
	movw $sizes, %si
	call disk
	movl size, %ebx
	jnc answer
failed:	xorl %ebx, %ebx
answer:	movw $4, %cx
send:	movb $CAN_SEND, %ah
	call await
	movb %bl, %al
	outb %al, %dx
	shrl $8, %ebx
	loop send
	jmp sleep

off:	movw $PM1_CONTROL, %dx
	movw $SLEEP_ENABLE, %ax
	outw %ax, %dx
	hlt
	jmp off

# Calls the function in %ax for the order's disk. Sets the carry if it fails.
disk:	movb index, %dl
	addb $FIRST_DRIVE, %dl
	int $0x13
	ret

# Waits until the serial port has the status in %ah. Leaves its data register's address in %dx.
await:	movw $SERIAL_STATUS, %dx
	inb %dx, %al
	testb %ah, %al
	jz await
	movw $SERIAL, %dx
	ret

	.balign 4
order:
index:	.byte 0
count:	.byte 0
first:	.word 0
stamp:	.long 0

packet:	.byte 16, 0
sectors:
	.word 8
buffer:	.word FACTORS, 0
lba:	.quad 8

sizes:	.word 26
	.skip 14
size:	.quad 0
	.word 0

	.org 510
	.word 0xaa55
